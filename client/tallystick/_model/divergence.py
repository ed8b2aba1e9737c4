"""Why a run is held."""

from __future__ import annotations

from dataclasses import dataclass

from tallystick._model.digests import digest_of


@dataclass(frozen=True, slots=True)
class Divergence:
    """How the code differs from the history of a run that is held. `str()` gives the message.

    Example:
        async for held in client.runs(status="held"):
            print(held.divergence.code, held.divergence.remedy)

    Attributes:
        code: The kind of difference. It is "changed_arguments" if a stored call is made with other arguments,
            "renamed_step" if a step seems to have another name, "new_call" if the code makes a call that the run
            hasn't made there, and "missing_call" if it skips a stored one. With "new_error", the code has raised an
            error before it had repeated the history. With "retried_call", a retry makes a call that resembles one from
            after the error. With "refused", a run of 0.4.0 or before does something for which a new run gets an error.
            Any other code names a doubt that only the message explains, and "earlier_release" a hold by a worker of
            0.4.0 or before.
        message: What differs, in at most three sentences. It ends with `remedy`.
        new_call: The function that the code calls now, such as "shop.pay"; or "" if it has ended.
        stored_call: The function that the run has called at that place; or "".
        arguments: The names of the arguments that differ, as far as they are known.
        remedy: The line of code that would let the run continue; or "" if there is none.
    """

    code: str
    message: str
    new_call: str = ""
    stored_call: str = ""
    arguments: tuple[str, ...] = ()
    remedy: str = ""

    @property
    def fingerprint(self) -> str:
        """A short id that all runs with the same hold share. The filter `--divergence` of the CLI takes it."""
        return digest_of([self.code, self.message, self.new_call, self.stored_call, [*self.arguments]])[:8]

    def __str__(self) -> str:
        return self.message


def error_metadata(found: Divergence) -> dict[str, str]:
    """Return the fields of a divergence as the `metadata` of a `Conflict`."""
    facts = {"code": found.code, "new_call": found.new_call, "stored_call": found.stored_call, "remedy": found.remedy}
    return {**facts, "arguments": ",".join(found.arguments)}
