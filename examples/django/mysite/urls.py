"""The site's only page, which lists the newest notes."""

from django.shortcuts import render
from django.urls import path
from notes.models import Note


def list_notes(request):
    return render(request, "notes/index.html", {"notes": Note.objects.order_by("-created_at")[:50]})


urlpatterns = [path("", list_notes)]
