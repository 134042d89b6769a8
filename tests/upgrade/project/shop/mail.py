from django.core.mail.backends import locmem

from .models import record


class RecordingBackend(locmem.EmailBackend):
    """Record each delivered message under the label in its X-Label header."""

    def send_messages(self, messages):
        for message in messages:
            fields = {
                "subject": message.subject,
                "body": message.body,
                "from": message.from_email,
                "recipients": message.recipients(),
                "alternatives": message.alternatives,
                "attachments": [[name, content.hex(), kind] for name, content, kind in message.attachments],
            }
            record(message.extra_headers["X-Label"], fields)
        return super().send_messages(messages)
