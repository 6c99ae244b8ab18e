"""Names the manifests of other platforms that no deployment reads."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

_FILES: Final = (
    "railway.json", "railway.toml", "railpack.json", "nixpacks.toml", "nixpacks.json", "heroku.yml", "project.toml",
    "Aptfile", ".buildpacks", "vercel.json", "now.json", "netlify.toml", ".do/app.yaml", ".do/deploy.template.yaml",
    "app.yaml", "app.yml", "apphosting.yaml", "firebase.json", "apprunner.yaml", "amplify.yml", ".ebextensions",
    "Dockerrun.aws.json", "serverless.yml", "azure.yaml", "staticwebapp.config.json", ".platform.app.yaml",
    ".upsun/config.yaml", "scalingo.json", "captain-definition", "config/deploy.yml", "manifest.yml", "render.yml",
    "wrangler.toml", "wrangler.json", "wrangler.jsonc", "koyeb.yaml", "zbpack.json", "glitch.json", ".replit",
)  # fmt: skip  # several items per line


def warn_about_unsupported_manifests(directory: Path) -> Iterator[str]:
    if found := [name for name in _FILES if (directory / name).exists()]:
        yield (
            f"warning: {', '.join(found)} {'are' if found[1:] else 'is'} ignored; put commands in a Procfile, and set "
            "variables with `swarmctl env set`"
        )
