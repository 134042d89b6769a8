"""A strict Content Security Policy for the browser tests."""

from copy import deepcopy
from typing import Any

from django.conf import settings
from django.utils.csp import CSP


def get_strict_policy_settings() -> dict[str, Any]:
    """Return settings for the strictest policy under which Django's own admin works.

    That policy allows only the scripts and stylesheets that have the response's nonce.
    """
    nonce = CSP.NONCE
    templates: Any = deepcopy(settings.TEMPLATES)
    templates[0]["OPTIONS"]["context_processors"].append("django.template.context_processors.csp")
    return {
        "MIDDLEWARE": ["django.middleware.csp.ContentSecurityPolicyMiddleware", *settings.MIDDLEWARE],
        "SECURE_CSP": {"default-src": ["'self'"], "script-src": [nonce], "style-src": [nonce]},
        "TEMPLATES": templates,
    }
