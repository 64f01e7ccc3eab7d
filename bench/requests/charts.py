"""Draws line charts as SVG files that follow the viewer's light or dark theme."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape
from pathlib import Path

WIDTH, HEIGHT = 440, 308  # of a panel
LEFT, RIGHT, TOP, BOTTOM = 58, 16, 82, 46  # margins; the top one holds the title and the legend
STYLE = """
  text { font: 12px system-ui, -apple-system, "Segoe UI", Helvetica, Arial, sans-serif; fill: #57606a }
  .name { font-size: 15px; font-weight: 600; fill: #1f2328 }
  .of { font-weight: 600; fill: #1f2328 }
  .grid { stroke: #d8dee4; stroke-width: 1 }
  .line { fill: none; stroke-width: 2.25; stroke-linejoin: round; stroke-linecap: round }
  .c0 { stroke: #0969da; fill: #0969da } .c1 { stroke: #bc4c00; fill: #bc4c00 } .c2 { stroke: #1a7f37; fill: #1a7f37 }
  .c3 { stroke: #8250df; fill: #8250df } .c4 { stroke: #bf3989; fill: #bf3989 } .c5 { stroke: #7d4e00; fill: #7d4e00 }
  @media (prefers-color-scheme: dark) {
    text { fill: #9198a1 } .name, .of { fill: #f0f6fc } .grid { stroke: #3d444d }
    .c0 { stroke: #4493f8; fill: #4493f8 } .c1 { stroke: #f0883e; fill: #f0883e } .c2 { stroke: #3fb950; fill: #3fb950 }
    .c3 { stroke: #ab7df8; fill: #ab7df8 } .c4 { stroke: #f778ba; fill: #f778ba } .c5 { stroke: #d29922; fill: #d29922 }
  }
  .line { fill: none }
"""


@dataclass(frozen=True, slots=True)
class Panel:
    """One plot of a chart. `lines` maps each line's name to its y values."""

    name: str
    lines: Mapping[str, Sequence[float]]


def format_label(number: float) -> str:
    """Format an axis label, such as 2 M, 500 k or 0.5."""
    for unit, size in (("bn", 1e9), ("M", 1e6), ("k", 1e3)):
        if number >= size:
            return f"{number / size:g} {unit}"
    return f"{number:g}"


def axis_ticks(maximum: float) -> list[float]:
    """Return evenly spaced round numbers from 0 to the first that is at least `maximum`."""
    rough = max(maximum, 1e-9) / 5
    size = 10.0 ** math.floor(math.log10(rough))
    step = next(factor * size for factor in (1, 2, 2.5, 5, 10) if factor * size >= rough * 0.999)
    return [round(step * index, 9) for index in range(math.ceil(maximum / step * 0.999) + 1)]


def _panel(panel: Panel, x_values: Sequence[float], x_label: str, left: int) -> list[str]:
    """Return the SVG elements of a panel with a logarithmic x axis."""
    ticks = axis_ticks(max(value for line in panel.lines.values() for value in line))
    low, high = math.log(x_values[0]), math.log(x_values[-1])
    inner, depth = WIDTH - LEFT - RIGHT, HEIGHT - TOP - BOTTOM

    def x(x_value: float) -> float:
        return round(left + LEFT + inner * (math.log(x_value) - low) / ((high - low) or 1), 1)

    def y(value: float) -> float:
        return round(TOP + depth * (1 - value / ticks[-1]), 1)

    elements = [f'<text class="of" x="{left + LEFT}" y="{TOP - 12}">{escape(panel.name)}</text>']
    for mark in ticks:
        elements.append(
            f'<line class="grid" x1="{left + LEFT}" x2="{left + LEFT + inner}" y1="{y(mark)}" y2="{y(mark)}"/>'
        )
        elements.append(f'<text x="{left + LEFT - 8}" y="{y(mark) + 4}" text-anchor="end">{format_label(mark)}</text>')
    label_y = TOP + depth + 18
    elements += [
        f'<text x="{x(x_value)}" y="{label_y}" text-anchor="middle">{format_label(x_value)}</text>'
        for x_value in x_values
    ]
    middle = left + LEFT + inner / 2
    elements.append(f'<text x="{middle}" y="{label_y + 18}" text-anchor="middle">{escape(x_label)}</text>')
    for number, (name, line) in enumerate(panel.lines.items()):
        points = [(x(x_value), y(value)) for x_value, value in zip(x_values, line, strict=True)]
        path = " ".join(f"{offset},{height}" for offset, height in points)
        elements.append(f'<polyline class="line c{number}" points="{path}"/>')
        for (offset, height), value in zip(points, line, strict=True):
            tooltip = f"<title>{escape(name)}: {value:.3g}</title>"
            elements.append(f'<circle class="c{number}" cx="{offset}" cy="{height}" r="3">{tooltip}</circle>')
    return elements


def draw(path: Path, name: str, x_values: Sequence[float], x_label: str, panels: Sequence[Panel]) -> None:
    """Write an SVG file with the panels side by side. They share their x values and legend."""
    width = WIDTH * len(panels)
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {HEIGHT}" width="{width}" height="{HEIGHT}"'
        f' role="img" aria-label="{escape(name)}">',
        f"<style>{STYLE}</style>",
        f'<text class="name" x="{LEFT}" y="20">{escape(name)}</text>',
    ]
    left = LEFT
    for number, line in enumerate(panels[0].lines):
        elements.append(f'<circle class="c{number}" cx="{left + 4}" cy="38" r="4"/>')
        elements.append(f'<text x="{left + 14}" y="42">{escape(line)}</text>')
        left += 34 + round(6.6 * len(line))
    for number, panel in enumerate(panels):
        elements += _panel(panel, x_values, x_label, number * WIDTH)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join([*elements, "</svg>\n"]))
