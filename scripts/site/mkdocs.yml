# The configuration of the site. `make docs` copies it beside the prepared pages, and Zensical reads it there.
site_name: Tallystick
site_description: A replicated state store for AI agents, with durable execution
copyright: Apache License 2.0
use_directory_urls: false

theme:
  font: false  # The theme's fonts would come from another host.
  features:
    - content.code.copy
    - navigation.footer
    - navigation.tabs
    - navigation.sections
    - navigation.top
    - search.highlight
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/moon, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/sun, name: Switch to light mode}

extra_css: [site.css]

markdown_extensions:
  - attr_list  # build_site.py gives each heading the anchor that it has on GitHub.
  - tables
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.highlight
  - pymdownx.superfences

# Every page of docs/ has to be here. A page without a title here gets that of its first heading.
nav:
  - Get started:
      - Overview: index.md
      - install.md
      - Tutorials:
          - tutorials/first-agent.md
          - tutorials/test-an-agent.md
      - Understand:
          - concepts.md
          - which-call.md
          - comparison.md
          - Examples: repository/examples/README.md
  - How-to:
      - how-to/chat.md
      - how-to/budgets.md
      - how-to/tags.md
      - how-to/trials.md
      - how-to/approvals.md
      - how-to/team.md
      - how-to/timers.md
      - how-to/deploy-new-code.md
      - how-to/models.md
      - how-to/limits.md
      - how-to/recipes.md
      - how-to/debug.md
      - how-to/folder-to-cluster.md
      - how-to/test-partitions.md
  - Guides:
      - Durable execution:
          - guides/runs.md
          - guides/workflows.md
          - guides/lower-level.md
      - State:
          - guides/agents.md
          - guides/branches-and-teams.md
          - guides/contexts.md
          - guides/offline.md
          - guides/payloads.md
          - guides/schemas.md
          - guides/retention.md
          - guides/secrets.md
      - Your application:
          - guides/folder.md
          - guides/other-languages.md
          - guides/console.md
      - Testing:
          - guides/testing.md
          - guides/testing-simulation.md
          - guides/testing-histories.md
  - Frameworks:
      - integrations/README.md
      - Durable agents: integrations/durable-loops.md
      - LangGraph:
          - integrations/langgraph.md
          - integrations/langgraph-turns.md
          - integrations/langgraph-store.md
          - integrations/langgraph-search.md
          - integrations/langgraph-moving.md
          - integrations/savers.md
      - Other frameworks:
          - integrations/claude-agent-sdk.md
          - integrations/openai-agents.md
          - integrations/pydantic-ai.md
          - integrations/google-adk.md
          - integrations/strands.md
          - integrations/a2a.md
          - integrations/mcp.md
          - integrations/conversations.md
  - Operations:
      - Set up:
          - operations/deploy.md
          - operations/production.md
          - operations/containers.md
          - operations/kubernetes.md
          - operations/workers.md
      - Secure:
          - operations/access.md
          - operations/encryption.md
          - operations/erase.md
      - Keep running:
          - operations/on-call.md
          - operations/monitor.md
          - operations/traces.md
          - operations/recover.md
          - operations/upgrade.md
  - Reference:
      - Python:
          - Overview: reference/api.md
          - reference/api/client.md
          - reference/api/agent.md
          - reference/api/state.md
          - reference/api/runs.md
          - reference/api/workflows.md
          - reference/api/leases.md
          - reference/api/events.md
          - reference/api/history.md
          - reference/api/contexts.md
          - reference/api/outbox.md
          - reference/api/data.md
          - reference/api/cluster.md
          - reference/replay.md
          - reference/errors.md
      - Nodes:
          - reference/cli.md
          - reference/configuration.md
          - reference/events.md
      - Numbers:
          - reference/limits.md
          - reference/measurements.md
  - Project:
      - repository/CHANGELOG.md
      - repository/SECURITY.md
      - For contributors:
          - repository/CONTRIBUTING.md
          - architecture.md
          - reference/internal-limits.md
