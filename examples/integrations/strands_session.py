"""An agent of Strands that continues its conversation at each start. It needs no model and no key.

python examples/integrations/strands_session.py [FOLDER or ADDRESSES]
"""

import sys

from strands import Agent
from strands.models import Model
from strands.session import SnapshotSessionManager

from tallystick.integrations.strands import TallystickStorage


class CountingModel(Model):
    """Stands in for a model: says how many messages it was sent."""

    def update_config(self, **_):
        """It has no settings."""

    def get_config(self):
        return {}

    def structured_output(self, *_, **__):
        raise NotImplementedError("this model answers only with text")

    async def stream(self, messages, *_, **__):
        yield {"messageStart": {"role": "assistant"}}
        yield {"contentBlockDelta": {"delta": {"text": f"messages so far: {len(messages)}"}}}
        yield {"contentBlockStop": {}}
        yield {"messageStop": {"stopReason": "end_turn"}}


def main(store: str) -> None:
    with TallystickStorage(store) as storage:
        session = SnapshotSessionManager("customer-1", storage=storage)
        agent = Agent(model=CountingModel(), session_manager=session, callback_handler=None)
        print(str(agent("Hello")).strip())


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "./agents")
