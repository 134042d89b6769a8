"""Base classes for the queue's admin: read-only model admins, and a form that saves only changed fields."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from django import forms
from django.contrib import admin
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.templatetags.admin_urls import add_preserved_filters
from django.contrib.admin.utils import flatten_fieldsets
from django.contrib.admin.views.main import ChangeList
from django.db.models import Exists, IntegerField, Model, OuterRef, QuerySet
from django.db.models.functions import Now
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import URLPattern

from ..constants import parse_id
from ..db.routing import queue_database
from ..models import Job
from . import display
from .changelist import BoundedChangeList, IndexScan
from .display import admin_url
from .redaction import redact_secrets

if TYPE_CHECKING:  # Django's class takes no parameter when the program runs
    ModelAdmin = admin.ModelAdmin[Model]
else:
    ModelAdmin = admin.ModelAdmin


class ReadOnlyAdmin(ModelAdmin):
    """Show rows of the queue's database; add and change nothing.

    Every row carries `clock`, the database's statement_timestamp(): ages and leases are judged by that clock.
    """

    list_per_page = 50
    list_max_show_all = 0
    show_full_result_count = False
    show_facets = admin.ShowFacets.NEVER
    sortable_by: ClassVar[Any] = ()
    ordering: ClassVar[Any] = ("-pk",)
    list_display: Any = ("__str__",)
    list_filter: ClassVar[Any] = ()
    fieldsets: ClassVar[Any] = None
    actions_on_bottom = False
    large_columns: tuple[str, ...] = ()
    deletable = False
    # How many times as many pages its rows take as a job's: so many fewer are looked through.
    row_size_factor = 1

    class Media:
        css = {"all": ["django_pgqueue/admin.css"]}

    @property
    def urls(self) -> list[URLPattern]:
        """Return the addresses of `get_urls()`; the links on their pages lead to this model's admin site."""
        site = self.admin_site.name
        return [display.wrap_url_pattern(pattern, site, is_valid_pk=self.is_valid_pk) for pattern in super().urls]

    def is_valid_pk(self, text: str) -> bool:
        """Whether a row may have this id: with others PostgreSQL refuses the query."""
        return parse_id(text) is not None if isinstance(self.opts.pk, IntegerField) else "\x00" not in text

    def redact(self, value: Any) -> Any:
        """Return arguments, headers or a result as they may be shown and downloaded; override it to hide more.

        The value is parsed JSON; arguments are `{"args": […], "kwargs": {…}}`.
        """
        return redact_secrets(value)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Return the rows in the queue's database, without their large columns."""
        queryset = super().get_queryset(request).using(queue_database()).defer(*self.large_columns)
        with_clock: QuerySet[Any] = queryset.annotate(clock=Now())
        return with_clock

    def get_page_objects(self, request: HttpRequest, ids: list[Any]) -> list[Any]:
        """Return the rows of one page of the list, in one query."""
        rows_by_pk = {row.pk: row for row in self.annotate_for_list(self.get_queryset(request).filter(pk__in=ids))}
        return [rows_by_pk[pk] for pk in ids if pk in rows_by_pk]  # one may have been deleted meanwhile

    def annotate_for_list(self, queryset: QuerySet[Any]) -> QuerySet[Any]:
        """Return `queryset` with what only the list shows."""
        return queryset

    def is_indexed_lookup(self, active_filters: Mapping[str, str], term: str) -> bool:
        """Whether an index bounds the work for these filters and this search, so that all rows can be asked for."""
        return parse_id(term.strip()) is not None or "job" in active_filters

    def search_by_index(self, term: str) -> list[Any]:
        """Return the ids of what is searched for and older than the rows that were looked through."""
        return []

    def get_index_scans(self, active_filters: Mapping[str, str]) -> Sequence[IndexScan]:
        """Return the indexes in whose order the rows of these filters are listed; none for the newest first."""
        return ()

    def get_changelist(self, request: HttpRequest, **kwargs: Any) -> type[ChangeList]:
        """Return the change list class."""
        return BoundedChangeList

    def response_action(
        self, request: HttpRequest, queryset: QuerySet[Any], *args: Any, **kwargs: Any
    ) -> Any:
        """Run an action on the ticked rows, without what can be no id."""
        data = request.POST.copy()
        selected = data.getlist(ACTION_CHECKBOX_NAME)
        data.setlist(ACTION_CHECKBOX_NAME, [pk for pk in selected if self.is_valid_pk(pk.strip())])
        request.POST = data  # type: ignore[assignment]
        return super().response_action(request, queryset, *args, **kwargs)

    def get_readonly_fields(self, request: HttpRequest, obj: Any = None) -> Any:
        """Return every field."""
        return flatten_fieldsets(self.get_fieldsets(request, obj)) if self.fieldsets else ()

    def lookup_allowed(self, lookup: str, value: Any, request: HttpRequest | None = None) -> bool:
        """Allow the lists' own filters only.

        Any other lookup on a column could read through the table, or guess at what `JobAdmin.redact` hides. One on an
        annotation, and what is no lookup at all, lead back to the list: raises IncorrectLookupParameters.
        """
        name = lookup.split("__")[0]
        specs: Any = self.list_filter if request is None else self.get_list_filter(request)
        # A subclass may have added columns: as names, or each with the class of its filter.
        columns = {spec[0] if isinstance(spec, tuple) else spec for spec in specs}
        if name in columns or lookup in {getattr(spec, "parameter_name", None) for spec in specs}:
            return True
        if name == "pk" or name in {field.name for field in self.opts.get_fields()}:
            return False
        raise IncorrectLookupParameters(f"{lookup[:50]!r} is no filter of this list")

    def has_add_permission(self, request: HttpRequest) -> bool:
        """Nobody adds rows by hand."""
        return False

    def has_change_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Nobody edits rows by hand; a saved form would overwrite what workers wrote meanwhile."""
        return False

    def has_delete_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        """Only what is `deletable`, with the permission; other records are pruned by the queue, not by hand."""
        return self.deletable and super().has_delete_permission(request, obj)

    def with_preserved_filters(self, request: HttpRequest, url: str) -> str:
        """Return the address of one of this table's pages, from which the way leads back to the same filtered list."""
        context: Any = {"preserved_filters": self.get_preserved_filters(request), "opts": self.opts}
        return str(add_preserved_filters(context, url))

    def response_delete(self, request: HttpRequest, obj_display: str, obj_id: Any) -> HttpResponse:
        """Lead back to the same filtered list, as Django does for those who may change rows by hand."""
        response = super().response_delete(request, obj_display, obj_id)
        if not (isinstance(response, HttpResponseRedirect) and self.has_view_permission(request)):
            return response
        changelist_url = admin_url(f"{self.opts.model_name}_changelist")
        return HttpResponseRedirect(self.with_preserved_filters(request, changelist_url))


class JobRecordAdmin(ReadOnlyAdmin):
    """Show records of jobs; the search finds those of one job by its id, or `searched` (a lookup) by any other text."""

    search_lookup: str
    search_fields: ClassVar[Any] = ("job_id",)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        """Return the records, and whether their jobs still exist."""
        job = Job.objects.using(queue_database()).filter(pk=OuterRef("job_id"))
        with_job: QuerySet[Any] = super().get_queryset(request).annotate(has_job=Exists(job))
        return with_job

    def get_search_results(
        self, request: HttpRequest, queryset: QuerySet[Any], search_term: str
    ) -> tuple[QuerySet[Any], bool]:
        """Return the rows found, none of them twice."""
        term = search_term.strip()
        job_id = parse_id(term)
        if job_id is not None:
            return queryset.filter(job_id=job_id), False
        return (queryset.filter(**{self.search_lookup: term}) if term else queryset), False


class HiddenInitialForm(forms.ModelForm):  # type: ignore[type-arg]  # Django's class takes no parameter when the program runs
    """Compares with what the page showed, not with what holds by now: somebody may have changed the rest meanwhile.

    The page carries that in hidden fields. What is sent without them is compared with what holds.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        use_hidden_initial = not self.is_bound or any(name.startswith("initial-") for name in self.data)
        for field in self.fields.values():
            field.show_hidden_initial = use_hidden_initial
