# ruff: noqa: DJ008
from django.db import models


class Order(models.Model):
    name = models.TextField()


class Run(models.Model):
    name = models.TextField()
    attempt = models.IntegerField()
    process = models.IntegerField()
