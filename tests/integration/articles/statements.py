"""The article's claim, adapted to the package's table."""

from testproject.lab.scenarios.article_sql import GENERATION_CLAIM

# The article's two statements, adapted to the job table. A consumer in any language could run them.
ARTICLES_CLAIM = GENERATION_CLAIM.replace("lab_article_job", "django_pgqueue_job")
