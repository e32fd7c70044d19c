# From the root of the source tree: docker build -f deploy/docker/Dockerfile -t raftq:0.10.0 .
FROM python:3.14-slim AS build
WORKDIR /source
COPY pyproject.toml README.md LICENSE ./
COPY raftq raftq
RUN python -m venv /opt/raftq \
    && /opt/raftq/bin/pip install --no-cache-dir ".[security,gateway,s3]"

FROM python:3.14-slim
COPY --from=build /opt/raftq /opt/raftq
# A new named volume takes its owner from this directory.
RUN groupadd --gid 10001 raftq \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/raftq --shell /usr/sbin/nologin raftq \
    && install -d -o 10001 -g 10001 -m 750 /var/lib/raftq
ENV PATH=/opt/raftq/bin:$PATH
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
# Clients, peers, health checks and metrics, the gateway.
EXPOSE 7400 7500 7600 9324
# Process 1 drops a signal that it has no handler for. A blocked one waits until raftq has started and unblocks it.
ENTRYPOINT ["env", "--block-signal=TERM,INT", "raftq"]
CMD ["--help"]
