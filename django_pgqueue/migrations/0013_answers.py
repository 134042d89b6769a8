"""Create the table of answers."""

from django.db import migrations, models
from django.db.models.functions import Now

from django_pgqueue.migrations._operations import PostgresSQL


class Migration(migrations.Migration):
    dependencies = [("django_pgqueue", "0012_identify_old_workflows")]

    operations = [
        migrations.CreateModel(
            name="Answer",
            fields=[
                ("id", models.BigAutoField(primary_key=True, serialize=False)),
                (
                    "job",
                    models.ForeignKey(
                        "django_pgqueue.job", models.CASCADE, null=True, db_constraint=False, related_name="+"
                    ),
                ),
                ("created_at", models.DateTimeField(db_default=Now())),
                ("sent_at", models.DateTimeField(null=True)),
                ("deadline", models.DateTimeField(null=True)),
                ("timeouts", models.IntegerField(db_default=0, default=0)),
                ("job_key", models.TextField(db_default="", default="")),
                ("key", models.CharField(max_length=255)),
                ("value", models.TextField(null=True)),
            ],
            options={
                "required_db_vendor": "postgresql",
                "default_permissions": (),
                "indexes": [
                    models.Index(
                        models.F("id"),
                        condition=models.Q(("deadline__isnull", False), ("sent_at__isnull", False)),
                        name="pgqueue_answer_arrived",
                    )
                ],
                "constraints": [models.UniqueConstraint(fields=("key",), name="pgqueue_answer_key")],
            },
        ),
        PostgresSQL(
            "ALTER TABLE django_pgqueue_answer SET (vacuum_truncate = off, toast.vacuum_truncate = off)", ""
        ),
    ]
