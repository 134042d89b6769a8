"""The shop's orders and products, and the records that its tasks use."""

from django.conf import settings
from django.core.validators import MinValueValidator
from django.db import models


class Order(models.Model):
    number = models.CharField(max_length=20, unique=True)
    customer = models.CharField(max_length=100)
    email = models.EmailField()
    amount = models.DecimalField(max_digits=10, decimal_places=2, validators=[MinValueValidator(0)])
    rendering_seconds = models.FloatField(
        default=0, help_text="How long the slow PDF service of this shop takes for this order."
    )
    placed_at = models.DateTimeField(auto_now_add=True)

    class Meta:
        ordering = ["-id"]

    def __str__(self) -> str:
        return f"Order {self.number}"


class Rendering(models.Model):
    """A record of each attempt that started rendering a receipt, whether or not the attempt succeeded."""

    order = models.ForeignKey(Order, models.CASCADE, related_name="renderings")
    job_id = models.BigIntegerField()
    generation = models.BigIntegerField()
    started_at = models.DateTimeField(auto_now_add=True)

    class Meta:
        ordering = ["id"]

    def __str__(self) -> str:
        return f"{self.order}: generation {self.generation} of job {self.job_id}"


class Receipt(models.Model):
    """An order's receipt. The one-to-one field prevents duplicates if the task runs more than once."""

    order = models.OneToOneField(Order, models.CASCADE, related_name="receipt")
    job_id = models.BigIntegerField()
    generation = models.BigIntegerField()
    pdf = models.CharField(max_length=500)
    sent_at = models.DateTimeField(auto_now_add=True)

    class Meta:
        ordering = ["-id"]

    def __str__(self) -> str:
        return f"Receipt for {self.order}"


class Product(models.Model):
    sku = models.CharField(max_length=50, unique=True)
    name = models.CharField(max_length=200)

    def __str__(self):
        return self.name


class ProductImport(models.Model):
    owner = models.ForeignKey(settings.AUTH_USER_MODEL, models.CASCADE)
    data = models.BinaryField()
    job_id = models.CharField(max_length=64)
    is_done = models.BooleanField(default=False)

    def __str__(self):
        return f"Import {self.pk}"
