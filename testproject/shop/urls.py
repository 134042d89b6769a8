from django.urls import path

from . import views

urlpatterns = [
    path("imports/", views.start_import, name="start-import"),
    path("imports/<int:pk>/", views.import_progress, name="import-progress"),
]
