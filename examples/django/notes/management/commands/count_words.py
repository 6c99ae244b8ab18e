"""The worker, which counts the words of each new note."""

import time

from django.core.management import BaseCommand
from notes.models import Note


class Command(BaseCommand):
    def handle(self, **options):
        while True:
            for note in Note.objects.filter(word_count=None)[:100]:
                note.word_count = len(note.text.split())
                note.save(update_fields=["word_count"])
                self.stdout.write(f"counted the words of note {note.id}")
            time.sleep(1)
