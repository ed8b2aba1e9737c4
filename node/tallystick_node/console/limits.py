"""Limits of the console."""

from __future__ import annotations

from typing import Final

TABS: Final = 32
"""Browser tabs that one console serves at once."""

PAGE_LOADS: Final = 128
"""The same, with tabs that were closed or reloaded: these are kept for up to a minute."""

IDLE_CLIENTS: Final = 4
"""Namespaces whose connections stay open while no tab shows them."""

FIRST_READS_S: Final = 0.4
"""Time for which the loading of an agent's page waits for its content. Slower parts appear later."""

REFRESH_S: Final = 1.0
"""Shortest pause between two reads of a live part of a page."""

QUIET_S: Final = 10.0
"""Time after which a part that follows a watch reads again without an event, since ages and rights change too."""

RETRY_S: Final = 2.0
"""Pause before a part of a page reads again after an error."""

REFUSED_RETRY_S: Final = 15.0
"""The same after access rules denied the read, since nodes write each denial to their audit log."""

AGENT_ROWS: Final = 12
"""Rows in one page of a list on the agent page."""

AGENT_RUNS: Final = 100
"""Runs of workflows that the agent page lists: the newest."""

RUN_ROWS: Final = 5
"""Runs in one page of that list."""

RUN_PAGES: Final = 10
"""Requests for one list of runs."""

RUN_CALLS: Final = 10_000
"""Steps of one run that are read."""

RUN_STEPS: Final = 50
"""Steps of one run that are shown: the newest, and as many earlier ones without a result. Also its children."""

OUTPUT_CHARS: Final = 8000
"""Characters shown at first of the output of a run: the last."""

CONVERSATION_MESSAGES: Final = 100
"""The newest messages of a conversation that the agent page shows."""

AGENT_ITEMS: Final = 1000
"""Steps, questions, recorded reads and members of a state that the agent page reads, of each."""

RECHECK_S: Final = 3.0
"""Pause between two reads of an agent's checkpoints, and of the logs and contexts that it knew."""

TIMELINE_AGE_S: Final = 30.0
"""Time after which the timeline of an unchanged log is read again, since checkpoints may have been deleted."""

TIMELINE_MARKS: Final = 200
"""Shapes in one lane of the timeline, and changes of the lease in their list. A shorter range has more detail."""

SEARCHED_MUTATIONS: Final = 2000
"""Mutations before a point that are searched for its reads, and for the last writers of its state."""

SEARCHED_BYTES: Final = 16 * 1024 * 1024
"""Bytes of mutations that one such search reads."""

SEARCHED_UPDATES: Final = 1000
"""Newest updates of a context that are searched for the last one that an agent had read on another node."""

LINE_CHARS: Final = 200
"""Characters shown of a text or value in a row."""

TEXT_CHARS: Final = 2000
"""Characters shown at first of a text or a value."""

PAGE_CHARS: Final = 50_000
"""Characters in a page of a text that is shown in full."""

COMPARED_CHARS: Final = 50_000
"""Distance between the first and the last change of a text up to which unchanged passages are left out."""

VALUE_CHILDREN: Final = 50
"""Members of an object or list that are shown at first. The others are in at most as many ranges, which unfold."""

VALUE_ROWS: Final = 1000
"""Rows of one value up to which its parts unfold by themselves."""

DIFFERENCE_ROWS: Final = 100
"""Changes in a page of a difference. Those within one list count as one."""

LIST_CHANGES: Final = 10
"""Changes within one list in a page."""

PAUSES: Final = 32
"""Agents that one console keeps paused at once."""

PAUSE_WAIT_S: Final = 30.0
"""Time for an agent to finish its step when a pause is asked for."""

EDITOR_BYTES: Final = 200_000
"""Size of the text in an editor. Of a larger state, a part is edited."""

CHOICES: Final = 20
"""Choices of a question that are offered as a list. More are answered as JSON."""

CONFLICT_ROWS: Final = 20
"""Conflicts shown of an edit."""

DOWNLOAD_WAIT_S: Final = 30.0
"""Time for the browser to begin the download of an export."""

SLOW_REFRESH_S: Final = 3.0
"""Pause between two reads of the namespaces, and of runs, whose queues have no watch."""

LONGEST_PAUSE_S: Final = 10.0
"""A live part whose read is slow pauses three times as long as the read took, but at most this long."""

STATUS_TIMEOUT_S: Final = 3.0
"""A node that is silent for this long is shown as unreachable."""

AGENTS: Final = 25
"""Agents in a page of the overview."""

EARLIER_PAGES: Final = 1000
"""Pages of agents that "Previous" goes back through; before them it goes to the first."""

OVERVIEW_RUNS: Final = 5
"""Groups of failures, workflows, workers and schedules that a card of the overview shows at once."""

LISTED_RUNS: Final = 25
"""Runs that the page of runs shows at once."""

FAILURE_GROUPS: Final = 20
"""Groups of failures on that page: the largest."""

USAGE_REST: Final = 20
"""The overview sums the usage of a day again after this many times as long as the last sum took."""

OVERVIEW_GRANTS: Final = 8
"""Names and prefixes in the console's grants whose runs and schedules the overview reads."""

COUNTED_RUNS: Final = 1000
"""Runs that one search finds, and schedules that the overview reads."""

QUESTIONS: Final = 10
"""Open questions in the overview: the oldest."""

QUESTION_CHARS: Final = 500
"""Characters shown of a question in the overview."""

CONTEXTS: Final = 15
"""Contexts in the overview; a search finds the others."""

NAMESPACE_LINKS: Final = 8
"""Other namespaces that are shown as links; more are a list to choose from."""

NAMESPACES: Final = 500
"""Namespaces in that list; the names of others can be typed."""

ROOTS: Final = 12
"""Roots of a context in a page."""

ROOT_ROWS: Final = 20
"""Rows in a page of a board, of a register's values, of authors, or of the clients that are present."""

SET_ELEMENTS: Final = 100
"""Elements in a page of a set."""

LIVE_DOCUMENT_BYTES: Final = 4 * 1024 * 1024
"""Size of a context up to which each change is shown. A larger one is read again on request."""

UPDATES: Final = 15
"""Updates in a page of a context's history."""

OVERLAPS: Final = 5
"""Overlaps in a page."""

OVERLAPS_READ: Final = 100
"""Overlaps of a context that are shown: the newest."""

VERSIONS: Final = 5
"""Named versions in a page."""

VERSIONS_READ: Final = 499
"""Named versions of a context that are shown: the first by name. With one more they are one request."""

AUTHOR_LINES: Final = 2000
"""Parts of a root whose authors are shown: the first."""
