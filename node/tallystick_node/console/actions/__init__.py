"""The actions of a person: answer, pause, edit, settle, fork, roll back and export.

`answers.py`, `changes.py`, `pauses.py`, `writes.py` and `downloads.py` decide and send. The `*_dialog.py` files draw,
in the frame of `dialog.py`. Pages place the buttons of `buttons.py`.
"""

from tallystick_node.console.actions.buttons import agent_actions, answer_button, settle_button

__all__ = ["agent_actions", "answer_button", "settle_button"]
