"""The nightly job, which deletes notes that are older than a year."""

from datetime import timedelta

from django.core.management import BaseCommand
from django.utils import timezone
from notes.models import Note


class Command(BaseCommand):
    def handle(self, **options):
        count, _ = Note.objects.filter(created_at__lt=timezone.now() - timedelta(days=365)).delete()
        self.stdout.write(f"deleted {count} old notes")
