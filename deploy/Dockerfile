# From the repository's root: docker build --file deploy/Dockerfile --tag quorumcache:0.13.0 .
FROM python:3.14-slim AS build
WORKDIR /source
COPY pyproject.toml constraints.txt README.md LICENSE ./
COPY quorumcache quorumcache
COPY sim sim
COPY notebooks notebooks
COPY docs docs
RUN python -m venv /opt/quorumcache \
    && /opt/quorumcache/bin/pip install --no-cache-dir --constraint constraints.txt '.[cli,scripts]'

FROM python:3.14-slim
RUN useradd --uid 10001 --user-group --no-log-init --home-dir /var/lib/quorumcache --create-home quorumcache \
    && install --directory --owner 10001 --group 10001 --mode 750 /run/quorumcache
COPY --from=build /opt/quorumcache /opt/quorumcache
COPY deploy/healthcheck.py /opt/quorumcache/
ENV PATH=/opt/quorumcache/bin:$PATH \
    QUORUMCACHE_CLUSTER=/var/lib/quorumcache \
    HEALTH_URL=https://127.0.0.1:7411/healthz
USER 10001:10001
WORKDIR /var/lib/quorumcache
EXPOSE 7411
HEALTHCHECK --interval=10s --timeout=5s --start-period=300s CMD ["python", "/opt/quorumcache/healthcheck.py"]
ENTRYPOINT ["quorumcache"]
CMD ["--help"]
