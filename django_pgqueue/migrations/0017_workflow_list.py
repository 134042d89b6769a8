"""Add the placeholder for the Workflows page's entry in the admin's menu. No table changes."""

from django.db import migrations


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0016_record_schedule_zones")]

    operations = [
        migrations.CreateModel(
            name="WorkflowList",
            fields=[],
            options={
                "verbose_name": "Workflow",
                "verbose_name_plural": "Workflows",
                "proxy": True,
                "default_permissions": (),
                "required_db_vendor": "postgresql",
            },
            bases=("django_pgqueue.queue",),
        ),
    ]
