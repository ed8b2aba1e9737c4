# A worker with the code of your project, which is the build's context: docs/operations/workers.md

# This stage removes secrets and stored data, so that they are in no layer of the image. An ignore file beside this one
# would replace your project's .dockerignore, and couldn't find a store by its content.
FROM tallystick:local AS project
USER root
WORKDIR /project
COPY . .
RUN find . -mindepth 1 \( \
      -name .env -o -name '.env.*' -o -name '*.env' -o -name .envrc -o -name .git -o -name .venv \
      -o -name .ssh -o -name .aws -o -name '*.key' -o -name '*-key.pem' -o -name '*.p12' -o -name '*.pfx' \
      -o -type f \( -name '*.pem' -o -name '*.json' -o -name 'id_*' ! -name '*.*' \) \
         -exec grep -q -e '-----BEGIN [A-Z ]*PRIVATE KEY-----' {} \; \
      -o -type d -exec test -e {}/clients.lock -o -d {}/journal -a -e {}/state.db \; \
    \) -prune -print -exec rm -rf {} +

FROM tallystick:local
USER root
WORKDIR /app
COPY --from=project --chown=10001:10001 /project .
# Only the Python of the base image has pip.
RUN PATH=/usr/local/bin:/usr/bin:/bin python3 -m pip --python /opt/tallystick/bin/python install \
      --no-cache-dir --disable-pip-version-check -r requirements.txt
USER 10001:10001
