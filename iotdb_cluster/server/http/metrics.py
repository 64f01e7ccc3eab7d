"""Renders the metrics of the node and its process for Prometheus, in the format that the scraper requests."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from itertools import accumulate
from typing import Any

from aiohttp import web
from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, make_wsgi_app
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric as Family

from iotdb_cluster.common.histogram import BOUNDS_MS, Durations
from iotdb_cluster.operations.metrics import Metric


class MetricsPage:
    """Serves requests for `/metrics`."""

    def __init__(self) -> None:
        self._metrics: ContextVar[Sequence[Metric]] = ContextVar("metrics")
        registry = CollectorRegistry()
        for collector in (ProcessCollector, PlatformCollector, GCCollector):
            collector(registry=registry)
        registry.register(self)
        self._application = make_wsgi_app(registry)

    def collect(self) -> Iterator[Family]:
        return map(_family, self._metrics.get(()))

    async def respond(self, request: web.Request, metrics: Sequence[Metric]) -> web.Response:
        self._metrics.set(metrics)  # visible to this task and its worker thread
        environ = {
            "REQUEST_METHOD": request.method,
            "PATH_INFO": request.path,
            "QUERY_STRING": request.query_string,
            "HTTP_ACCEPT": request.headers.get("Accept", ""),
            "HTTP_ACCEPT_ENCODING": request.headers.get("Accept-Encoding", ""),
        }
        status_and_headers: list[Any] = []
        body = await asyncio.to_thread(self._application, environ, lambda *head: status_and_headers.extend(head))
        return web.Response(
            status=int(status_and_headers[0].split()[0]), headers=status_and_headers[1], body=b"".join(body)
        )


def _family(metric: Metric) -> Family:
    name = f"iotdb_{metric.name}"
    if any(isinstance(value, Durations) for _, value in metric.samples):
        histogram = HistogramMetricFamily(name, metric.help, labels=metric.labels)
        for labels, value in metric.samples:
            if isinstance(value, Durations):
                histogram.add_metric(labels, _buckets(value), value.total_ms / 1000)
        return histogram
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = kind(name, metric.help, labels=metric.labels)
    for labels, value in metric.samples:
        if not isinstance(value, Durations):
            family.add_metric(labels, value)
    return family


def _buckets(durations: Durations) -> list[tuple[str, float]]:
    bounds = [*(str(bound / 1000) for bound in BOUNDS_MS), "+Inf"]
    return list(zip(bounds, map(float, accumulate(durations.counts)), strict=True))
