"""The faults of one cluster and the calls of its clients, with their times, for the report of a failed test.

An error that leaves a cluster's block gets the report as a note. The pytest plugin moves such notes to a section of its
report, and adds the clusters that are still open.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import threading
import weakref
from collections import Counter, deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from tallystick._client_state.calls import calls_of
from tallystick._inspection.waiting_places import waiting_places
from tallystick.testing.call_log import CallLog, printable

if TYPE_CHECKING:
    from tallystick import Client
    from tallystick.testing.history import History

FAULTS_KEPT: Final = 1000
"""A report has this many faults, the newest."""
_LASTING_KEPT: Final = 200
"""This many faults in effect are remembered, the newest."""

_LINK_FAULTS: Final = ("partition", "cut", "delay", "lose")
_PROCESS_FAULTS: Final = ("kill", "stop", "power_cut", "pause")
_DISK_FAULTS: Final = ("fill_disk", "slow_disk", "stuck_disk")

_ENDED_BY: Final = {
    "start": _PROCESS_FAULTS,
    "restart": _PROCESS_FAULTS,
    "remove_node": (*_PROCESS_FAULTS, *_DISK_FAULTS, "jump_clock"),
    "resume": ("pause",),
    "heal_disk": _DISK_FAULTS,
    "jump_clock": ("jump_clock",),
    "wake_worker": ("stall_worker",),
}
"""The faults of a node that each method ends."""

_END_OF: Final = "end of "
_NO_OFFSET: Final = re.compile(r"jump.clock .* [+-]?0 s")
_METHOD: Final = re.compile(r"(\w+(?: (?:disk|clock|worker|node|next|cut)\b)?)(?: of\b)?(.*)", re.DOTALL)
_LINK: Final = re.compile(r"\S+ -> \S+")


class ReportNote(str):
    """A cluster's report as the note of an error. It is pickled and copied as plain text."""

    __slots__ = ("timeline",)
    timeline: weakref.ref[Timeline]

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (str(self),)


class Timelines:
    """The timelines of this process.

    Attributes:
        last_closed: the report of the cluster that was closed last during the current test.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._open: weakref.WeakKeyDictionary[Timeline, None] = weakref.WeakKeyDictionary()
        self.last_closed: str | None = None

    def add(self, timeline: Timeline) -> None:
        """Count a timeline as open."""
        with self._lock:
            self._open[timeline] = None

    def remove(self, timeline: Timeline, report: str) -> None:
        """Count a timeline as closed."""
        with self._lock:
            self._open.pop(timeline, None)
            self.last_closed = report

    def open(self) -> list[Timeline]:
        """Return the timelines of the open clusters, the oldest first."""
        with self._lock:
            return list(self._open)

    def begin_test(self) -> None:
        """Let later reports begin here."""
        self.last_closed = None
        for timeline in self.open():
            timeline.begin_test()


TIMELINES: Final = Timelines()


class Timeline:
    """Faults and client calls of one cluster.

    Args:
        title: names the cluster in a report, such as "SimCluster(nodes=3, seed=7)".
        clock: returns the cluster's time in seconds. Reading it must not change a simulation.
        logs: returns the ends of the nodes' logs.

    Attributes:
        is_in_use: False while a shared cluster waits for its next test; pytest's reports then leave it out.
    """

    def __init__(self, title: str, clock: Callable[[], float], logs: Callable[[], str]) -> None:
        self._title = title
        self._clock = clock
        self._logs = logs
        self._lock = threading.RLock()
        self._start_s = 0.0
        self._faults: deque[tuple[float, str]] = deque(maxlen=FAULTS_KEPT)
        self._fault_count = 0
        self._methods: set[str] = set()
        self._lasting = _LastingFaults()
        self._earlier: list[tuple[float, str]] | None = None
        """The faults that were in effect when this test began; None if the cluster was opened during it."""
        self._calls = CallLog(clock)
        self._names: Counter[str] = Counter()
        self._clients: weakref.WeakKeyDictionary[Client, str] = weakref.WeakKeyDictionary()
        self._names_in_histories: set[str] = set()
        self._loops: weakref.WeakSet[asyncio.AbstractEventLoop] = weakref.WeakSet()
        self._final: str | None = None
        self.is_in_use = True

    @property
    def elapsed_s(self) -> float:
        """Time since the cluster or this test began."""
        return self._clock() - self._start_s

    def open(self) -> None:
        """Mark the start of the cluster, from which times count."""
        self._start_s = self._clock()
        self.watch_loop()
        TIMELINES.add(self)

    def close(self, error: BaseException | None) -> None:
        """Mark the end of the cluster, while its logs still exist. `error` is leaving the cluster's block."""
        if self._final is None:
            self._final = self.report()
            TIMELINES.remove(self, self._final)
        if error is not None:
            self.add_note(error)

    def add_note(self, error: BaseException) -> None:
        """Give an error the report as a note, unless it has that of this cluster."""
        notes = getattr(error, "__notes__", ())
        if not any(isinstance(note, ReportNote) and note.timeline() is self for note in notes):
            note = ReportNote(self.report())
            note.timeline = weakref.ref(self)
            with contextlib.suppress(AttributeError):  # an error that is a frozen dataclass takes no note
                error.add_note(note)

    def begin_test(self) -> None:
        """Forget the calls and faults so far, except those that continue, and count times from now."""
        with self._lock:
            self._start_s = self._clock()
            self._earlier = list(self._lasting.faults)
            self._faults.clear()
            self._methods.clear()
            self._fault_count = 0
            in_use = {name for client, name in self._clients.items() if not calls_of(client).closed}
            self._names = Counter({name: self._names[name] for name in in_use | self._names_in_histories})
        self._calls.forget_ended()

    def add_fault(self, text: str) -> None:
        """Record a fault or its end: the method and its arguments, such as "partition a | b, c" or "heal"."""
        self.watch_loop()
        with self._lock:
            at_s = self._clock()
            self._faults.append((at_s, text))
            self._fault_count += 1
            self._methods.add(_method_of(text))
            self._lasting.add(at_s, text)

    def has_had(self, method: str) -> bool:
        """Return whether this method, such as "fill_disk", caused a fault since the cluster or this test began."""
        return method in self._methods

    def add_client(self, client: Client, name: str, history: History | None = None) -> None:
        """Record the calls of a new client under this name, and in `history` for the checkers.

        Raises:
            TypeError: `history` is not a `History`.
        """
        from tallystick.testing.history_recorder import HistoryRecorder
        from tallystick.testing.recorded_client import Recorder

        self.watch_loop()
        name = printable(name) or "client"
        with self._lock:
            self._names[name] += 1
            self._clients[client] = name
            if history is not None:  # it may outlive the test, and must tell its clients apart
                self._names_in_histories.add(name)
            label = name if self._names[name] == 1 else f"{name}({self._names[name]})"
        operations = None if history is None else HistoryRecorder(history, label, client.namespace, self._clock)
        Recorder(self._calls, label, operations).attach(client)

    def watch_loop(self) -> None:
        """Let reports say where the tasks of the running event loop wait."""
        with contextlib.suppress(RuntimeError), self._lock:
            self._loops.add(asyncio.get_running_loop())

    def report(self) -> str:
        """Return the faults, the calls, the places where the program waits, and the nodes' logs."""
        if self._final is not None:
            return self._final
        with self._lock:
            zero_s, faults, loops = self._start_s, list(self._faults), list(self._loops)
            left_out, earlier = self._fault_count - len(faults), self._earlier
        fault_lines = [
            *(f"{at_s - zero_s:9.3f} s  {text}  (in effect when this test began)" for at_s, text in earlier or ()),
            *([f"({left_out} earlier faults are left out)"] if left_out else ()),
            *(f"{at_s - zero_s:9.3f} s  {text}" for at_s, text in faults),
        ]
        calls = self._calls.lines(zero_s, [at_s for at_s, _ in faults])
        places = waiting_places(loops)
        lines = [
            f"{self._title}, {self._clock() - zero_s:.3f} s after {'it' if earlier is None else 'this test'} began",
            *(("Faults:", *fault_lines) if fault_lines else ("Faults: none",)),
            *(("Calls (start, duration, client, method, subject, outcome):", *calls) if calls else ("Calls: none",)),
            *(("Waiting:", *(f"    {place}" for place in places)) if places else ()),
            "Logs:",
            self._read_logs(),
        ]
        return "\n".join(lines)

    def _read_logs(self) -> str:
        try:
            return self._logs()
        except OSError as error:  # it must not hide the error of the test
            return f"the logs cannot be read: {error}"


class _LastingFaults:
    """The faults that have begun and not ended, with their times.

    A text begins with the cluster's method, and continues with its arguments: "kill a, b", "cut a -> b", "fill disk of
    a". `fail_next` is left out, since it ends by itself.
    """

    def __init__(self) -> None:
        self.faults: list[tuple[float, str]] = []

    def add(self, at_s: float, text: str) -> None:
        """Take note of a fault or of the end of one."""
        method, names = _parse_fault(text)
        kept = [(since_s, fault) for since_s, fault in self.faults if not _ends(text, fault)]
        if text.startswith(_END_OF):  # of nested blocks with the same fault, only the inner one ends
            kept = [*kept, *[each for each in self.faults if each[1] == text.removeprefix(_END_OF)][:-1]]
        if method in _PROCESS_FAULTS:
            kept += [
                (at_s, f"{method} {name}") for name in names if all(f"{method} {name}" != each for _, each in kept)
            ]
        elif method in (*_LINK_FAULTS, *_DISK_FAULTS, "jump_clock", "stall_worker") and not _NO_OFFSET.fullmatch(text):
            kept.append((at_s, text))
        self.faults = sorted(kept, key=lambda each: each[0])[-_LASTING_KEPT:]


def _method_of(text: str) -> str:
    """Return the method that a fault's text names, such as "fill_disk"."""
    return _parse_fault(text)[0]


def _parse_fault(text: str) -> tuple[str, list[str]]:
    match = _METHOD.match(text)
    return (match[1].replace(" ", "_"), re.findall(r"[^\s,]+", match[2])) if match else ("", [])


def _ends(text: str, fault: str) -> bool:
    (method, names), (fault_method, fault_names) = _parse_fault(text), _parse_fault(fault)
    if method == "heal":
        return fault_method in _LINK_FAULTS
    if method == "mend":
        return fault_method == "cut" and names == fault_names
    if method in ("delay", "lose"):
        return fault_method == method and _LINK.findall(text) == _LINK.findall(fault)
    return text == _END_OF + fault or (fault_method in _ENDED_BY.get(method, ()) and fault_names[0] in names)
