"""Tasks whose exceptions raise again when they are inspected."""

from django_pgqueue import JobContext, Retry, task

ATTRIBUTES = ["__cause__", "__context__", "__traceback__", "__notes__", "__class__", "exceptions"]
METHODS = ["__str__", "__bool__", "__getattr__", "__getattribute__", "__setattr__"]
MEMBERS = [*ATTRIBUTES, *METHODS, "falsy"]


def make_error(member: str, exits: bool = False) -> Exception:
    """Return an exception whose `member` raises RuntimeError, or SystemExit if `exits` is true."""

    def fail(*args: object) -> None:
        raise (SystemExit if exits else RuntimeError)(member)

    if member == "falsy":
        return type("Hostile", (Exception,), {"__len__": lambda self: 0})("original")
    namespace = {member: property(fail) if member in ATTRIBUTES else fail}
    if member == "exceptions":
        return type("Hostile", (ExceptionGroup,), namespace)("original", [ValueError()])
    return type("Hostile", (Exception,), namespace)("original")


@task
def raise_directly(member: str, exits: bool) -> None:
    raise make_error(member, exits)


@task
async def raise_async(member: str, exits: bool) -> None:
    raise make_error(member, exits)


@task
def raise_in_group(member: str, exits: bool) -> None:
    raise ExceptionGroup("outer", [make_error(member, exits)])


@task
def raise_as_cause(member: str, exits: bool) -> None:
    raise ValueError("outer") from make_error(member, exits)


@task
def raise_retry(member: str, exits: bool) -> None:
    raise Retry from make_error(member, exits)


@task(transactional=True)
def raise_in_transaction(member: str, exits: bool) -> None:
    raise make_error(member, exits)


@task(takes_context=True)
def raise_after_completion(context: JobContext, member: str, exits: bool) -> None:
    with context.complete():
        pass
    raise make_error(member, exits)
