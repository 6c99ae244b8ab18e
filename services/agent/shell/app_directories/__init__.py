"""Keeps what applications write. ``kit/model/storage/app_directories.py`` has the concept."""
