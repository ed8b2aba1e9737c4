# A worker with the code of your project, which is the build's context: docs/operations/workers.md
FROM tallystick:local
USER root
WORKDIR /app
COPY . .
RUN /usr/local/bin/python3 -m pip --python /opt/tallystick/bin/python install -r requirements.txt
USER 10001:10001
