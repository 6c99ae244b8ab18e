"""A command to run with `swarmctl run`, which adds a note."""

from django.core.management import BaseCommand
from notes.models import Note


class Command(BaseCommand):
    def add_arguments(self, parser):
        parser.add_argument("text")

    def handle(self, text, **options):
        self.stdout.write(f"added note {Note.objects.create(text=text).id}")
