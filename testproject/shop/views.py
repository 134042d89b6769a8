from django import forms
from django.contrib.auth.decorators import login_required, permission_required
from django.db import transaction
from django.shortcuts import get_object_or_404, redirect, render
from django.tasks.exceptions import TaskResultDoesNotExist
from django.views.decorators.cache import never_cache

from django_pgqueue import operations

from .models import ProductImport
from .tasks import import_products


class ImportForm(forms.Form):
    file = forms.FileField(label="CSV file with the columns sku and name")


@login_required
@permission_required(["shop.add_product", "shop.change_product"], raise_exception=True)
def start_import(request):
    form = ImportForm(request.POST, request.FILES) if request.method == "POST" else ImportForm()
    if not form.is_valid():
        return render(request, "shop/start_import.html", {"form": form})
    with transaction.atomic():
        upload = ProductImport.objects.create(owner=request.user, data=form.cleaned_data["file"].read())
        upload.job_id = import_products.enqueue(upload.pk).id
        upload.save(update_fields=["job_id"])
    return redirect("import-progress", upload.pk)


@login_required
@never_cache
def import_progress(request, pk):
    upload = get_object_or_404(ProductImport.objects.defer("data"), pk=pk, owner=request.user)
    if request.method == "POST":
        operations.cancel(upload.job_id, by=request.user.get_username())
        return redirect("import-progress", pk)
    return render(request, "shop/import_progress.html", describe_import(upload))


def describe_import(upload):
    done = {"status": "The import is complete.", "percent": 100}
    if upload.is_done:
        return done
    try:
        result = import_products.get_result(upload.job_id)
    except TaskResultDoesNotExist:  # The job was pruned or deleted.
        return {"status": "The import did not finish."}
    if result.status == "SUCCESSFUL":
        return done
    if result.is_finished:
        return {"status": "The import was cancelled." if result.cancelled else "The import failed."}
    if result.status == "READY":
        return {"status": "Waiting to try again." if result.attempts else "Waiting to start.", "active": True}
    fraction, note = result.progress or (0, "")
    return {"status": "Importing.", "percent": int(fraction * 100), "note": note, "active": True}
