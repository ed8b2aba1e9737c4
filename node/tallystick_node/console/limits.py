"""Limits of the console."""

from __future__ import annotations

from typing import Final

TABS: Final = 32
"""Browser tabs that one console serves at once."""

IDLE_CLIENTS: Final = 4
"""Namespaces whose connections stay open while no tab shows them."""

REFRESH_S: Final = 1.0
"""Shortest pause between two reads of a live part of a page."""

RETRY_S: Final = 2.0
"""Pause before a part of a page reads again after an error."""

REFUSED_RETRY_S: Final = 15.0
"""The same after access rules denied the read, since nodes write each denial to their audit log."""

LINE_CHARS: Final = 200
"""Characters shown of a text or value in a row."""

TEXT_CHARS: Final = 2000
"""Characters shown of a string in a value."""

VALUE_CHILDREN: Final = 50
"""Members of an object or list that are shown at first, and added by each "more"."""

VALUE_ROWS: Final = 1000
"""Rows shown of one value."""

DIFFERENCE_ROWS: Final = 100
"""Changes shown of a difference."""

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
