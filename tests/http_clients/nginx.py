"""Runs nginx with the configuration of the manual."""

import shutil
import subprocess
from contextlib import contextmanager

from tests.cluster.harness.docs import HTTP_PAGE, blocks
from tests.wait import until_sync


@contextmanager
def nginx(folder, port, api_port):
    """Yields its address. It also has an empty page at `/blank`, and a wrong configuration below `/decoding/`."""
    program = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
    assert program, "the tests of the HTTP API need `nginx` on the PATH"
    (block,) = [block for block in blocks(HTTP_PAGE) if block.language == "nginx"]
    folders = " ".join(f"{kind}_temp_path {kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (folder / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid nginx.pid; error_log stderr;
        events {{}}
        http {{
            access_log access.log; {folders}
            server {{
                listen 127.0.0.1:{port};
                {block.text.replace(":7480", f":{api_port}")}
                location /decoding/ {{ proxy_pass http://127.0.0.1:{api_port}/; proxy_set_header Host $http_host; }}
                location /blank {{ default_type text/html; return 200 '<link rel="icon" href="data:,">'; }}
            }}
        }}
    """)
    with subprocess.Popen([program, "-p", folder, "-c", "nginx.conf", "-e", "stderr"]) as process:
        try:
            until_sync((folder / "nginx.pid").exists, "nginx listens")
            yield f"http://127.0.0.1:{port}"
        finally:
            process.kill()
