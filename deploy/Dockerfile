# One node in a container; see docs/containers.md. From the top of the source tree:
#   docker build -t iotdb-cluster -f deploy/Dockerfile .
#   docker run -d --name iotdb -e IOTDB_ADMIN_PASSWORD=... -p 127.0.0.1:55560:55560 -p 127.0.0.1:18080:18080 \
#     -v iotdb:/var/lib/iotdb iotdb-cluster
#   docker exec -it iotdb iotdb sql --password
# The host counts as another machine, so it cannot log in with the default password.
FROM python:3.14-slim

# The dependency versions that are tested, in a layer of their own
COPY requirements/server.lock /source/requirements/
RUN pip install --no-cache-dir --require-hashes --requirement /source/requirements/server.lock

COPY pyproject.toml setup.py README.md LICENSE NOTICE /source/
COPY thrift /source/thrift
COPY docs /source/docs
COPY conf/iotdb-cluster.properties conf/iotdb-engine.properties /source/conf/
COPY deploy /source/deploy
COPY iotdb_cluster /source/iotdb_cluster
RUN pip install --no-cache-dir --no-deps /source \
 && pip check \
 && rm -r /source \
 && useradd --uid 5556 --no-create-home --home-dir /var/lib/iotdb --shell /usr/sbin/nologin iotdb \
 && install -d -o iotdb -m 700 /var/lib/iotdb /var/lib/iotdb/conf
COPY --chown=iotdb deploy/container.properties /var/lib/iotdb/conf/iotdb-cluster.properties

# A number, because Kubernetes cannot verify runAsNonRoot for a name
USER 5556
WORKDIR /var/lib/iotdb
VOLUME /var/lib/iotdb
ENV IOTDB_HOME=/var/lib/iotdb
# Clients, web, MQTT, Influx and PostgreSQL (if enabled); between nodes: the meta and data ports, each with its heartbeat port.
# With --processes, each further process uses the next two ports of both kinds.
EXPOSE 55560 18080 1883 8086 5432 9003 9004 40010 40011

HEALTHCHECK --start-period=60s --interval=10s --timeout=5s \
  CMD ["python", "-c", "import urllib.request as r; r.urlopen('http://127.0.0.1:18080/health', timeout=4)"]

ENTRYPOINT ["iotdb"]
# A single-node cluster
CMD ["node", "-seed_nodes", "127.0.0.1:9003:40010:55560", "-default_replica_num", "1"]
