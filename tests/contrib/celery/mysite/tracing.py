"""Note the span of each attempt."""

from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

from django_pgqueue.monitoring.exporters.tracing import PgQueueInstrumentor

from .notes import note


class NotingProcessor(SpanProcessor):
    def on_end(self, span):
        if attempt := span.attributes.get("pgqueue.attempt"):
            note("span", f"attempt {attempt}", status=span.status.status_code.name, **span.attributes)


provider = TracerProvider()
provider.add_span_processor(NotingProcessor())
trace.set_tracer_provider(provider)
PgQueueInstrumentor().instrument()
