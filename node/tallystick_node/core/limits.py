"""Limits of agents, checkpoints, leases, payloads and schemas.

Limits marked "Fixed" are checked while a committed command is applied. They are part of the log format: nodes with
different values would diverge. Other limits are checked before a command is proposed, and may change from release to
release.
"""

from __future__ import annotations

from typing import Final

NAME_CHARS: Final = 200
"""Characters of the name of a namespace, agent, branch, checkpoint or mutation kind; at least 1."""

KEY_BYTES: Final = 64
"""An idempotency key, in UTF-8."""

CAUSE_BYTES: Final = 1024
"""The cause of a mutation, in UTF-8."""

TRACE_BYTES: Final = 128
"""A trace id, in UTF-8."""

MUTATION_ID_BYTES: Final = 16
"""The id of a mutation that was created offline."""

ACTOR_BYTES: Final = 200
"""The author of a request, in UTF-8."""

APPEND_MUTATIONS: Final = 1000
"""Mutations of one append, or of all parts of a transaction together."""

MUTATION_OPERATIONS: Final = 10_000
"""Operations of one mutation."""

MUTATION_BYTES: Final = 1024 * 1024
"""One mutation, serialized."""

COMMAND_BYTES: Final = 2 * 1024 * 1024
"""One command, serialized."""

JSON_DEPTH: Final = 100
"""Nesting of a JSON value. For an operation, the tokens of its pointer count too."""

POINTER_BYTES: Final = 1024
"""A JSON Pointer, in UTF-8."""

POINTER_TOKENS: Final = 100
"""Tokens of a JSON Pointer."""

STATE_BYTES: Final = 16 * 1024 * 1024
"""A state as compact JSON. Fixed: an append that would exceed it is refused with `STATE_QUOTA`."""

METADATA_BYTES: Final = 64 * 1024
"""The metadata of a checkpoint; the same limit applies to its pending calls."""

STEP_MAX: Final = 2**63 - 1
"""The step number of a checkpoint."""

STEP_RESULT_BYTES: Final = 512 * 1024
"""The result of a step as JSON text; the same limit applies to the note of a turn. Clients store larger results (up to
64 MiB) as payloads."""

STEP_REFUSED_CHANGE_BYTES: Final = 256 * 1024
"""The description of a change that was refused when a step completed, as JSON text."""

STEP_DETAILS_BYTES: Final = 384 * 1024
"""The details that go with the end of a step, such as its request to a model. Larger ones are left out."""

STEP_ERROR_BYTES: Final = 16 * 1024
"""The error message of a failed step, in UTF-8."""

STEP_DIGEST_BYTES: Final = 64
"""The digest of a step's arguments."""

STEP_ATTEMPTS: Final = 2**31 - 1
"""Attempts of one step."""

INT_MIN: Final = -(2**63)
"""The smallest integer in a state. Fixed."""

INT_MAX: Final = 2**64 - 1
"""The largest integer in a state. Fixed."""

PATHS_IN_MEMORY: Final = 4096
"""Paths of operations kept in memory as they were parsed; the one used longest ago is dropped first."""

KEYS_REMEMBERED: Final = 1024
"""Idempotency keys that are remembered for each log: at least the newest ones up to this number. Fixed."""

KEYS_KEPT_MS: Final = 86_400_000
"""A key that a caller has chosen for an append or a transaction is also remembered for at least this long. Fixed."""

KEYS_PRUNE_STEP: Final = 256
"""Number of old idempotency keys that are removed at a time. Fixed."""

AGENT_BRANCHES: Final = 1000
"""Branches of one agent, `main` included. Fixed: another one is refused with `BRANCH_QUOTA`."""

BRANCH_DEPTH: Final = 64
"""Ancestors of a branch, `main` not counted. Fixed."""

TEAM_AGENTS: Final = 1000
"""Agents that are forked together, or that are in one team checkpoint. Fixed."""

TEAM_STATES_BYTES: Final = 64 * 1024 * 1024
"""States of all agents in one transaction or team checkpoint, together. Fixed: more is refused with `TEAM_QUOTA`."""

TEAM_CONTEXTS: Final = 100
"""Contexts whose cursors are in one team checkpoint."""

CURSOR_BYTES: Final = 64 * 1024
"""One cursor in a team checkpoint, serialized."""

OBSERVED_LOGS: Final = 64
"""Other logs that one mutation or checkpoint records as read."""

APPEND_OBSERVED_LOGS: Final = 6_400
"""Logs that all mutations of one append record as read, together. Each needs a lookup that blocks the event loop."""

OBSERVED_CONTEXTS: Final = 16
"""Contexts that one mutation or checkpoint records as read."""

OBSERVED_HASH_BYTES: Final = 32
"""The hash of a mutation that was read."""

OBSERVED_GUID_BYTES: Final = 16
"""The guid of a context that was read."""

OBSERVED_CURSOR_BYTES: Final = 4 * 1024
"""One cursor of a context that was read, serialized."""

COMPARED_OBSERVATIONS: Final = 100_000
"""Records that are checked to find whether one mutation happened before another."""

TRANSACTION_PARTS: Final = 100
"""Logs that one transaction appends to. Together with the logs whose end it only checks, `TEAM_AGENTS`."""

DELETED_AGENTS: Final = 1000
"""Agents that one transaction deletes. Fixed: more are refused with `TEAM_QUOTA`; the deletion of a team continues with
another command."""

DELETED_MUTATIONS: Final = 200_000
"""Retained mutations of the agents that one transaction deletes, without the agent that has most. Each kept run, output
event, message and schedule counts as a mutation. Fixed: as `DELETED_AGENTS`."""

DELETED_PREFIXES: Final = 100
"""Name prefixes that one transaction deletes."""

DELETED_CHECKPOINTS: Final = 10_000
"""Checkpoints that one request deletes."""

COPIED_RECORDS: Final = 30_000
"""Retained mutations, checkpoints, attempts at steps, turns and references to payloads of an agent that is copied,
together. Fixed: more are refused with `COPY_QUOTA`."""

COPIED_BYTES: Final = 64 * 1024 * 1024
"""Retained mutations, checkpoints and retained states of an agent that is copied, together. Fixed: more is refused with
`COPY_QUOTA`."""

RECEIPTS_REMEMBERED: Final = 65_536
"""Idempotency keys that the cluster remembers of copies, deletions of teams and checkpoints, transactions with
deletions, changes of schedules and repeated claims of workers: at least the newest ones up to this number. Fixed."""

RECEIPTS_PRUNE_STEP: Final = 4096
"""Number of those keys that are removed at a time. Fixed."""

COMPACTED_MUTATIONS: Final = 10_000
"""Mutations that one compaction of a log removes. Fixed: the next compaction removes more."""

COMPACTED_BYTES: Final = 16 * 1024 * 1024
"""Mutations that one compaction removes, serialized; it removes at least one. Fixed: the next compaction removes
more."""

COMPACTED_STATES_BYTES: Final = 64 * 1024 * 1024
"""States of pinned checkpoints and team checkpoints that one compaction stores. One more state may exceed it. Fixed:
the next compaction continues."""

RETENTION_MAX: Final = 2**53 - 1
"""Each number of a retention policy."""

SCHEMA_VERSIONS: Final = 1000
"""Versions of all schemas of one namespace. Fixed: another one is refused with `SCHEMA_QUOTA`."""

SCHEMA_DOCUMENT_BYTES: Final = 64 * 1024
"""A schema as canonical JSON."""

SCHEMA_REFERRED_BYTES: Final = 1024 * 1024
"""Targets of a schema's references as canonical JSON, each counted once for each way to write it."""

SCHEMA_APPLIED: Final = 1000
"""Subschemas that apply to one place of a value, counted each time that they apply."""

SCHEMA_IN_PLACE_DEPTH: Final = 100
"""Nested subschemas that apply to one place of a value."""

SCHEMA_PATTERN_CHARS: Final = 1000
"""A regular expression in a schema; its automaton takes at most 1 MiB."""

FIRST_WRITER: Final = 2**32
"""The first writer id that the cluster assigns; Yjs clients choose smaller ones by themselves. Fixed."""

LAST_WRITER: Final = 2**53 - 1
"""The highest writer id: the largest integer that JavaScript represents exactly. Fixed."""

HOLDER_BYTES: Final = 200
"""The holder of a lease, in UTF-8."""

LEASES_RENEWED: Final = 200
"""Leases that one request renews."""

LEASE_TTL_MIN_MS: Final = 1000
"""The shortest time until a lease expires without a renewal."""

LEASE_TTL_MAX_MS: Final = 60 * 60 * 1000
"""The longest time until a lease expires without a renewal."""

LEASES_HELD: Final = 100_000
"""Leases held at the same time, in all namespaces. Fixed: another acquisition is refused with `LEASE_QUOTA`."""

PAYLOAD_BYTES: Final = 1024 * 1024 * 1024
"""One payload. Fixed: a larger one is refused with `PAYLOAD_QUOTA`."""

PAYLOADS_BYTES: Final = 16 * 1024 * 1024 * 1024
"""Storage for the payloads of a namespace: chunks, each counted once, and manifests. Fixed: more is refused with
`PAYLOAD_QUOTA`."""

PAYLOAD_OVERHEAD_BYTES: Final = 256
"""Bytes that each chunk and each payload count in addition to their content. Fixed."""

PAYLOAD_CHUNKS: Final = 32_768
"""Chunks of one payload, and chunks that one collection checks. Fixed."""

CHUNK_BYTES: Final = 256 * 1024
"""One chunk."""

PUT_CHUNKS: Final = 64
"""Chunks stored by one request."""

PUT_CHUNKS_BYTES: Final = 1024 * 1024
"""Size of the chunks stored by one request."""

MUTATION_PAYLOADS: Final = 1000
"""Payloads that one mutation or checkpoint refers to."""

ERASE_UPLOAD_MS: Final = 600_000
"""An erasure spares payloads and chunks that were stored again within this time, after the agent's last write."""

ERASED_KEYS_MS: Final = 3_600_000
"""For this time after an erasure, a write with one of the agent's idempotency keys does not create it again. Fixed."""

COLLECTED_AT_ONCE: Final = 1000
"""Payloads, and chunks, removed by one command."""

PAGE_ITEMS: Final = 1000
"""Items in one page of a list."""

PAGE_BYTES: Final = 3 * 1024 * 1024
"""Content of one page of a list; a page has at least one item. With the names and hashes of its items it stays below
the 4 MiB that gRPC clients accept by default."""

QUEUED_RUNS: Final = 1000
"""Runs of one agent that have not ended."""

RUN_VALUE_BYTES: Final = 512 * 1024
"""Size of a message, and of arguments or a result in a request. The client stores those above 256 KiB as payloads."""

RUN_LABEL_BYTES: Final = 200
"""Length of the id of a run, the key of a message, and the name of a workflow, a schedule or a usage figure."""

RUN_NUMBER_MAX: Final = 2**53
"""Times in milliseconds and counts in the requests of workflows."""

RUN_CALLS: Final = 10_000
"""Things that a run waits for at once."""

RUNS_CLAIMED: Final = 100
"""Runs that one request claims."""

WORKFLOWS: Final = 200
"""Workflows of one worker."""

INBOX_MESSAGES: Final = 1000
"""Messages in the inbox of one agent that no run has taken."""

SCHEDULES: Final = 100
"""Schedules of one agent."""

HUNG_STEPS: Final = 100
"""Requests to end a step that a run remembers, for its worker and so that a repeated request changes nothing."""

CRON_BYTES: Final = 200
"""Length of the cron text and of the time zone of a schedule."""

RUN_OUTPUT_BYTES: Final = 32 * 1024 * 1024
"""Size of the output of one run. Clients refuse more, and nodes drop what exceeds twice as much."""

OUTPUT_EVENT_OVERHEAD_BYTES: Final = 128
"""What each event of a run's output counts beside its value."""

OUTPUT_BATCHES: Final = 200
"""Runs whose output is in one request."""

OUTPUT_EVENTS: Final = 10_000
"""Output events of one run in one request."""

USAGE_NAMES: Final = 32
"""Different figures in the usage of one run. Further ones are left out of its sums."""

USAGE_KEPT_MS: Final = 86_400_000
"""Time for which the usage of each workflow and minute is kept."""

USAGE_ANCESTORS: Final = 32
"""Nearest runs above a run to whose sums its usage is added."""

USAGE_FIRST_ANCESTORS: Final = 8
"""Runs at the beginning of a chain whose sums get the usage of all its runs, however long it is."""

USAGE_OPEN_ANCESTORS: Final = 256
"""Runs in the middle of a long chain, mostly open or failed ones, to whose sums later usage is added at once."""

RUN_UPLOADS: Final = 1024
"""The newest requests with chunks, and the newest payloads, of a run that an erasure finds without a reference."""

RUN_RESERVED_MS: Final = 10_000
"""How long workers leave a run that is ready to the caller of `Agent.run`."""

SUSPECT_WAIT_MS: Final = 60_000
"""How long a run that fails with its next lost worker waits for a worker without other runs."""

OVERTAKES: Final = 9
"""Runs with a higher priority that may pass the one which has waited longest, for a worker or at a limit."""

SUSPECT_ALONE_MS: Final = 300_000
"""How long a run that fails with its next lost worker keeps other runs off its worker, unless it completes a step."""

PERMITS: Final = 100_000
"""Holders and waiters at all limits of a store."""

PERMITS_OF_RUN: Final = 10_000
"""Permits that one run holds or waits for."""

RATE_KEYS: Final = 100_000
"""Limits and keys of a store whose rate is being counted. One is forgotten after a period without a permit."""

PERMIT_OFFER_MS: Final = 5000
"""A waiter at a limit without a rate is passed over if no worker takes its permit within this time."""

PERMIT_CLOCK_AHEAD_MS: Final = 10_000
"""If a limit was last served this far in the future, that clock was wrong, and its rate counts from now."""

CIRCLE_RUNS: Final = 10_000
"""Runs, or queues of limits, that are followed to find out whether a run would wait for itself."""

ERASED_RUN_KEYS: Final = 1000
"""The newest runs of an erased agent, and its newest messages, whose ids and keys don't create it again for an hour."""

RUNS_CANCELLED_AT_ONCE: Final = 300
"""Children of cancelled runs that one command reaches. The leader continues with the others at once."""

RUNS_WOKEN_AT_ONCE: Final = 300
"""Runs that one command wakes because runs that they wait for have ended. The leader wakes the others at once."""

RUNS_REMOVED_AT_ONCE: Final = 100
"""Ended runs, outputs and taken messages that one command removes. It removes fewer runs if their output is large."""
