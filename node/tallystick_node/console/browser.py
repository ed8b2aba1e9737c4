"""Opens the console in the user's browser."""

from __future__ import annotations

import contextlib
import tempfile
import threading
import webbrowser
from collections.abc import Iterator
from pathlib import Path

from tallystick_node.console.guard import redirect_page


@contextlib.contextmanager
def opened_in_browser(link: str) -> Iterator[None]:
    """Open the link through a private file, which exists during the block.

    Other users can read the command line of a browser, so the token must not be in it.
    """
    with tempfile.TemporaryDirectory(prefix="tallystick-console-") as folder:  # mode 700
        page = Path(folder, "open.html")
        page.touch(mode=0o600)
        page.write_text(redirect_page(link))
        # With some browsers the call returns only when they end.
        threading.Thread(target=webbrowser.open, args=(page.as_uri(),), daemon=True).start()
        yield
