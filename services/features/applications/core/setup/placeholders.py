"""Chooses values that let an application start without its accounts at other services.

Invariant: a key or password is random, never empty or fixed, because the application may also verify requests with it.
"""

from __future__ import annotations

import re
from typing import Final

_SERVICE: Final = re.compile(
    r"(?:^|_)(?:STRIPE|PAYPAL|BRAINTREE|RAZORPAY|PAYSTACK|E?MAIL|SMTP|SENDGRID|MAILGUN|MAILCHIMP|POSTMARK|RESEND|TWILIO"
    r"|AWS|S3|CLOUDINARY|OAUTH2?|GOOGLE|GITHUB|FACEBOOK|TWITTER|LINKEDIN|RECAPTCHA|SENTRY|OPENAI|ANTHROPIC|GEMINI)_"
    r"|(?:^|_)API_KEY$|_FROM_EMAIL$"
)
_OWN_PURPOSE: Final = re.compile(r"CRYPT|CIPHER|FERNET|SALT|PEPPER|ADMIN|SUPERUSER|DB_|DATABASE|RDS|^API_KEY$")
"""Matches a value that stored data or an account would come to depend on."""
RANDOM: Final = "unset-"
"""The start of a placeholder that ends with random digits."""
_VALUES: Final = (
    (re.compile(r"SENTRY_DSN$"), ""),
    (re.compile(r"(?:MAIL|SMTP)_(?:HOST|SERVER)$"), "unset.invalid"),
    (re.compile(r"(?:MAIL|SMTP)_PORT$"), "587"),
    (re.compile(r"(?:MAIL|SMTP)_USE_TLS$"), "True"),
    (re.compile(r"(?:MAIL|SMTP)_USE_SSL$"), "False"),
    (re.compile(r"_FROM(?:_EMAIL)?$|_SENDER$"), "unset@unset.invalid"),
    (re.compile(r"(?:AWS|S3)_(?:DEFAULT_)?REGION(?:_NAME)?$"), "us-east-1"),
    (re.compile(r"_(?:KEY|SECRET|TOKEN|PASS(?:WORD)?|USER(?:NAME)?|S?ID|BUCKET(?:_NAME)?|CLOUD_NAME)$"), RANDOM),
)


def find_placeholder(name: str) -> str | None:
    """Return the value for a variable of another service, or None if only the real value will do."""
    if not _SERVICE.search(name) or _OWN_PURPOSE.search(name):
        return None
    return next((value for pattern, value in _VALUES if pattern.search(name)), None)
