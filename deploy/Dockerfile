# A node and the command line. From the top of the repository: docker build -f deploy/Dockerfile -t tallystick:local .

# Any image with glibc, Python 3.14 or newer, and pip. The default is built with profile-guided and link-time
# optimization, which makes a node faster. It isn't 3.15, for which the extra `encryption` has no wheel.
ARG BASE=python:3.14-slim

FROM ${BASE} AS build
ARG EXTRAS=s3,otel,jwt,encryption
# 1: take all packages from the folder wheels/, for a build without a network.
ARG PIP_NO_INDEX=0
COPY . /source
RUN mkdir -p /source/wheels \
 && python3 -m venv --without-pip /opt/tallystick \
 && python3 -m pip --python /opt/tallystick/bin/python install \
      --no-cache-dir --disable-pip-version-check --find-links /source/wheels "/source[${EXTRAS}]"

FROM ${BASE}
COPY --from=build /opt/tallystick /opt/tallystick
# Docker gives a new volume the owner of the folder on which it is mounted.
RUN install -d -o 10001 -g 10001 /var/lib/tallystick /var/backups/tallystick
ENV PATH=/opt/tallystick/bin:/usr/local/bin:/usr/bin:/bin \
    TALLYSTICK_DATA_FOLDER=/var/lib/tallystick \
    TALLYSTICK_HARDEN_PROCESS=true
# A number, so that Kubernetes can check runAsNonRoot.
USER 10001:10001
ENTRYPOINT ["tallystick"]
CMD ["serve"]
