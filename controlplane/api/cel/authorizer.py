"""The CEL variable ``authorizer``, with which expressions check permissions.

A check may have to read the roles, but an expression cannot wait. Therefore it stops with :class:`UnansweredError`. The
caller (:func:`with_answers`) then finds the answer and evaluates the expression again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Final

from controlplane.api.cel.functions import Functions
from controlplane.api.cel.types import EvaluationError, Type
from controlplane.kube.regex import Steps
from controlplane.kube.users import Attributes, UserInfo, service_account, user_name, user_named

__all__ = ["AUTHORIZER", "AUTHORIZER_TYPES", "AuthorizerCheck", "Judge", "Why", "with_answers"]

#: Returns the reason why a user may do something, or an empty string if nothing allows it.
Why = Callable[[UserInfo, Attributes], Awaitable[str]]
#: Maximum number of authorization checks for a request.
_QUESTIONS_MAX: Final = 50

_NAMES: Final = "kubernetes.authorization"
#: Types of the variables.
AUTHORIZER_TYPES: Final = {
    "authorizer": Type(f"{_NAMES}.Authorizer"),
    "authorizer.requestResource": Type(f"{_NAMES}.ResourceCheck"),
}


class UnansweredError(Exception):
    """The expression needs the answer to an authorization check that is not known yet."""

    def __init__(self, question: tuple[UserInfo, Attributes]) -> None:
        super().__init__(f"{question[0].name} {question[1]}")
        self.question = question


@dataclass(frozen=True, slots=True)
class AuthorizerCheck:
    """An authorization check that an expression builds step by step. ``answers`` contains the known answers."""

    user: UserInfo
    asked: Attributes
    answers: dict[tuple[UserInfo, Attributes], str]

    def ask(self, verb: str) -> str:
        """Return the reason why the user may do this, or an empty string if nothing allows it.

        Raises:
            UnansweredError: the answer is not known yet.
            EvaluationError: there are too many checks.
        """
        question = (self.user, self.asked._replace(verb=verb))
        if question not in self.answers:
            if len(self.answers) >= _QUESTIONS_MAX:
                raise EvaluationError(f"more than {_QUESTIONS_MAX} authorization checks")
            raise UnansweredError(question)
        return self.answers[question]


#: Evaluates the expressions for a request. The arguments are the variables of the authorizer and the budget.
type Judge[Found] = Callable[[dict[str, Any], Steps], Found]


async def with_answers[Found](judge: Judge[Found], user: UserInfo, about: Attributes, why: Why, steps: Steps) -> Found:
    """Call ``judge`` again until all its authorization checks are answered, and return its result.

    ``about`` is the resource of the request. ``steps`` is the budget for all calls together.
    """
    answers: dict[tuple[UserInfo, Attributes], str] = {}
    variables = {
        "authorizer": AuthorizerCheck(user, Attributes(""), answers),
        "authorizer.requestResource": AuthorizerCheck(user, about, answers),
    }
    while True:
        try:
            return judge(variables, steps)
        except UnansweredError as unanswered:
            question = unanswered.question
        answers[question] = await why(*question)


AUTHORIZER: Final = Functions()
_method = AUTHORIZER.method


def _typed(value: Any, kind: type) -> Any:
    """Return the value if it has the right class. A value can be null even if its declared type is not."""
    if not isinstance(value, kind):
        raise EvaluationError("no such overload")
    return value


def _narrowed(name: str, field: str, *signatures: str) -> None:
    """Declare a method that sets an attribute of the authorization check."""

    def run(steps: Steps, check: Any, text: str) -> AuthorizerCheck:
        check = _typed(check, AuthorizerCheck)
        return AuthorizerCheck(check.user, check.asked._replace(**{field: text}), check.answers)

    _method(name, *(signature.replace("~", f"{_NAMES}.") for signature in signatures))(run)


_narrowed("path", "url", "~Authorizer, string -> ~PathCheck")
_narrowed("group", "group", "~Authorizer, string -> ~GroupCheck")
_narrowed("resource", "resource", "~GroupCheck, string -> ~ResourceCheck")
for _name in ("subresource", "namespace", "name"):
    _narrowed(_name, _name, "~ResourceCheck, string -> ~ResourceCheck")


@_method("serviceAccount", f"{_NAMES}.Authorizer, string, string -> {_NAMES}.Authorizer")
def _service_account(steps: Steps, check: Any, namespace: str, name: str) -> AuthorizerCheck:
    check = _typed(check, AuthorizerCheck)
    user = user_named(user_name(namespace, name))
    if service_account(user.name) != (namespace, name):
        raise EvaluationError("Invalid service account name")
    return AuthorizerCheck(user, check.asked, check.answers)


@_method("check", *(f"{_NAMES}.{one}, string -> {_NAMES}.Decision" for one in ("PathCheck", "ResourceCheck")))
def _check(steps: Steps, check: Any, verb: str) -> Any:
    return _typed(check, AuthorizerCheck).ask(verb)


_method("allowed", f"{_NAMES}.Decision -> bool")(lambda steps, why: bool(_typed(why, str)))
_method("reason", f"{_NAMES}.Decision -> string")(lambda steps, why: _typed(why, str))
_method("errored", f"{_NAMES}.Decision -> bool")(lambda steps, why: False)
_method("error", f"{_NAMES}.Decision -> string")(lambda steps, why: "")
