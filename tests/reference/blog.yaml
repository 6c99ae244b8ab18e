# The files of a Django application as written for Heroku, by path.
.gitignore: |
  __pycache__
Procfile: |
  release: python manage.py migrate --no-input
  web: gunicorn config.wsgi
  worker: python manage.py work
config/__init__.py: ""
config/settings.py: |
  import os
  from pathlib import Path
  import dj_database_url
  BASE_DIR = Path(__file__).resolve().parent.parent
  SECRET_KEY = os.environ["SECRET_KEY"]
  DEBUG = os.environ.get("DEBUG") == "1"
  ALLOWED_HOSTS = os.environ.get("ALLOWED_HOSTS", "localhost").split(",")
  INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.staticfiles", "posts"]
  MIDDLEWARE = ["django.middleware.security.SecurityMiddleware", "whitenoise.middleware.WhiteNoiseMiddleware", "django.middleware.common.CommonMiddleware"]
  ROOT_URLCONF = "config.urls"
  DATABASES = {"default": dj_database_url.config(conn_max_age=600, conn_health_checks=True)}
  STATIC_URL = "static/"
  STATIC_ROOT = BASE_DIR / "staticfiles"
  DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
  LOGGING = {"version": 1, "disable_existing_loggers": False, "handlers": {"c": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["c"], "level": "WARNING"}}
config/urls.py: |
  import os
  from django.http import HttpResponse
  from django.urls import path
  from posts.models import Post
  def index(request):
      if request.method == "POST":
          Post.objects.create(text=request.body.decode())
      return HttpResponse(f"v1 {os.environ.get('GREETING')} posts={Post.objects.count()}\n")
  urlpatterns = [path("", index)]
config/wsgi.py: |
  import os
  os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")
  from django.core.wsgi import get_wsgi_application
  application = get_wsgi_application()
manage.py: |
  import os, sys
  os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")
  from django.core.management import execute_from_command_line
  execute_from_command_line(sys.argv)
posts/__init__.py: ""
posts/management/commands/work.py: |
  import time
  from django.core.management.base import BaseCommand
  class Command(BaseCommand):
      def handle(self, *a, **k):
          while True:
              print("worker tick")
              time.sleep(60)
posts/migrations/0001_initial.py: |
  from django.db import migrations, models
  class Migration(migrations.Migration):
      initial = True
      operations = [migrations.CreateModel("Post", [("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")), ("text", models.TextField())])]
posts/migrations/__init__.py: ""
posts/models.py: |
  from django.db import models
  class Post(models.Model):
      text = models.TextField()
posts/static/a.css: |
  body{}
requirements.txt: |
  django==6.1.4
  gunicorn==27.0.1
  psycopg[binary]==3.3.11
  whitenoise==6.12.0
  dj-database-url
