"""A note, whose words the worker counts."""

from django.db import models


class Note(models.Model):
    text = models.TextField()
    word_count = models.IntegerField(null=True)
    created_at = models.DateTimeField(auto_now_add=True)
