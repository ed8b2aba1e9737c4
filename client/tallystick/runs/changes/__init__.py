"""What a replay does if the code has changed: it finds its stored calls where it can, and otherwise warns or is held.

Read `divergence.py` first. It decides about a new effect that may repeat a stored one.

    finding a call        former_calls
    repeated effects      divergence, candidates, mix_ups, named_steps, newest_outcomes
    outdated approvals    outdated_decisions, replaced_steps, lost_questions
    added effects         added_effects
    swapped calls         delayed_tasks
"""
