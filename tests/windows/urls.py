from django.contrib import admin
from django.urls import path

from django_pgqueue.views import MetricsView

urlpatterns = [path("admin/", admin.site.urls), path("metrics/", MetricsView.as_view())]
