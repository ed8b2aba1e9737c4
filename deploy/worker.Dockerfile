# A worker with the code of your project, which is the build's context: docs/operations/workers.md
FROM tallystick:local
USER root
WORKDIR /app
COPY --chown=10001:10001 . .
# Only the Python of the base image has pip.
RUN PATH=/usr/local/bin:/usr/bin:/bin python3 -m pip --python /opt/tallystick/bin/python install \
      --no-cache-dir --disable-pip-version-check -r requirements.txt
USER 10001:10001
