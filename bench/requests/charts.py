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


def shown(number: float) -> str:
    """Format an axis label, such as 2 M, 500 k or 0.5."""
    for unit, size in (("bn", 1e9), ("M", 1e6), ("k", 1e3)):
        if number >= size:
            return f"{number / size:g} {unit}"
    return f"{number:g}"


def steps(most: float) -> list[float]:
    """Return evenly spaced round numbers from 0 to the first that is at least `maximum`."""
    rough = max(most, 1e-9) / 5
    size = 10.0 ** math.floor(math.log10(rough))
    step = next(factor * size for factor in (1, 2, 2.5, 5, 10) if factor * size >= rough * 0.999)
    return [round(step * at, 9) for at in range(math.ceil(most / step * 0.999) + 1)]


def _panel(panel: Panel, places: Sequence[float], of: str, left: int) -> list[str]:
    """Return the SVG elements of a panel with a logarithmic x axis."""
    top = steps(max(value for line in panel.lines.values() for value in line))
    low, high = math.log(places[0]), math.log(places[-1])
    inner, depth = WIDTH - LEFT - RIGHT, HEIGHT - TOP - BOTTOM

    def x(place: float) -> float:
        return round(left + LEFT + inner * (math.log(place) - low) / ((high - low) or 1), 1)

    def y(value: float) -> float:
        return round(TOP + depth * (1 - value / top[-1]), 1)

    out = [f'<text class="of" x="{left + LEFT}" y="{TOP - 12}">{escape(panel.name)}</text>']
    for mark in top:
        out.append(f'<line class="grid" x1="{left + LEFT}" x2="{left + LEFT + inner}" y1="{y(mark)}" y2="{y(mark)}"/>')
        out.append(f'<text x="{left + LEFT - 8}" y="{y(mark) + 4}" text-anchor="end">{shown(mark)}</text>')
    under = TOP + depth + 18
    out += [f'<text x="{x(place)}" y="{under}" text-anchor="middle">{shown(place)}</text>' for place in places]
    middle = left + LEFT + inner / 2
    out.append(f'<text x="{middle}" y="{under + 18}" text-anchor="middle">{escape(of)}</text>')
    for number, (name, line) in enumerate(panel.lines.items()):
        points = [(x(place), y(value)) for place, value in zip(places, line, strict=True)]
        path = " ".join(f"{at},{height}" for at, height in points)
        out.append(f'<polyline class="line c{number}" points="{path}"/>')
        for (at, height), value in zip(points, line, strict=True):
            told = f"<title>{escape(name)}: {value:.3g}</title>"
            out.append(f'<circle class="c{number}" cx="{at}" cy="{height}" r="3">{told}</circle>')
    return out


def draw(path: Path, name: str, places: Sequence[float], of: str, panels: Sequence[Panel]) -> None:
    """Write an SVG file with the panels side by side. They share their x values and legend."""
    width = WIDTH * len(panels)
    out = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {HEIGHT}" width="{width}" height="{HEIGHT}"'
        f' role="img" aria-label="{escape(name)}">',
        f"<style>{STYLE}</style>",
        f'<text class="name" x="{LEFT}" y="20">{escape(name)}</text>',
    ]
    left = LEFT
    for number, line in enumerate(panels[0].lines):
        out.append(f'<circle class="c{number}" cx="{left + 4}" cy="38" r="4"/>')
        out.append(f'<text x="{left + 14}" y="42">{escape(line)}</text>')
        left += 34 + round(6.6 * len(line))
    for number, panel in enumerate(panels):
        out += _panel(panel, places, of, number * WIDTH)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join([*out, "</svg>\n"]))
