"""Try any LangGraph saver with two writers, a node cut off, a killed process and a restart.

The saver is opened in processes of its own, which run a small graph. The kit uses only LangGraph's public calls, and
only threads that it creates.

Example:
    def open_saver():
        return SqliteSaver.from_conn_string("checkpoints.db")

    if __name__ == "__main__":
        report = check_saver(open_saver)
        print(report)
        report.raise_if_failed()
"""

from tallystick.integrations._versions import requires

with requires("langgraph", {"langgraph": ("1.2.0", "1.3.7")}):
    from tallystick.testing.savers.check import SCENARIOS, check_saver
    from tallystick.testing.savers.results import Outcome, Report, Result
    from tallystick.testing.savers.trial import Server

__all__ = ["SCENARIOS", "Outcome", "Report", "Result", "Server", "check_saver"]
