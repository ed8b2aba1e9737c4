"""Runs and steps. A step is a side effect that happens once; a run is a function whose steps keep their results.

Example:
    @tallystick.step
    def draft(text):
        return ask_model(text)

    def support(agent, tickets):
        for ticket in tickets:
            print(draft(ticket["text"]))

    with tallystick.sync.connect("127.0.0.1:7420", namespace="demo") as client:
        client.agent("support").run(support, tickets)

Read `replay.py` first: it has the path that every call takes. Then read `journal.py`, which has the rule of replay.
The other modules, from the program down to the nodes:

    the decorator   step_decorator, step_function, step_types, state
    its values      serialization/, previews, details (requests and usage)
    its attempts    retry, step_clock
    a run           lifecycle (begins and ends it), scope, current, threads, forks, lease, pause, tracing,
                    unrecorded (what it refuses), pitfalls, unsaved_turns and dry_runs (warnings)
    its calls       call, run (steps and recorded calls), once_per, child_runs, races/, limits/
    its questions   asking, questions, tool_questions
    continuing it   call_identity/, history, outliving_steps, named_steps, notes, earlier_releases
    after an error  errors/, retries/
    changed code    rest, divergence, decisions
    stored steps    log (those of a run), agent_step (`agent.step`), steps (`agent.steps`), step_values, turn
"""

from tallystick.runs.step_decorator import step

__all__ = ["step"]
