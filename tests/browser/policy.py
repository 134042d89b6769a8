"""A strict Content Security Policy for the browser tests."""

from collections.abc import Callable
from copy import deepcopy
from importlib import import_module
from typing import Any

from django.conf import settings
from django.http import HttpRequest, HttpResponse

POLICY = "default-src 'self'; script-src 'self'; style-src 'self'"


def get_strict_policy_settings() -> dict[str, Any]:
    """Return settings for the strictest policy under which Django's own admin works.

    From Django 6.1, that policy allows only the scripts and stylesheets that have the response's nonce.
    """
    nonce = import_module("django.utils.csp").CSP.NONCE
    templates: Any = deepcopy(settings.TEMPLATES)
    templates[0]["OPTIONS"]["context_processors"].append("django.template.context_processors.csp")
    return {
        "MIDDLEWARE": ["django.middleware.csp.ContentSecurityPolicyMiddleware", *settings.MIDDLEWARE],
        "SECURE_CSP": {"default-src": ["'self'"], "script-src": [nonce], "style-src": [nonce]},
        "TEMPLATES": templates,
    }


def strict_policy(
    get_response: Callable[[HttpRequest], HttpResponse],
) -> Callable[[HttpRequest], HttpResponse]:
    """Add a CSP header that makes the browser block and log inline and cross-origin resources."""

    def respond(request: HttpRequest) -> HttpResponse:
        response = get_response(request)
        response["Content-Security-Policy"] = POLICY
        return response

    return respond
