"""Evaluates and plots the samples of a long run. A sample has `seconds`, and a value for each series that was known."""

from collections.abc import Sequence
from pathlib import Path
from statistics import median

Sample = dict[str, float]
COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#000000")
WIDTH = 900
HEIGHT = 150
MARGIN = 60


def medians_of_thirds(samples: Sequence[Sample], name: str) -> list[float]:
    values = [sample[name] for sample in samples if name in sample]
    return [median(values[len(values) * third // 3:len(values) * (third + 1) // 3]) for third in range(3)]


def plot(path: Path, samples: Sequence[Sample], units: Sequence[str], marks: Sequence[float]) -> None:
    """Writes an SVG file with a panel for the series that end in each unit, and a vertical line at each mark."""
    seconds = samples[-1]["seconds"] or 1
    header = (f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH + 2 * MARGIN}" font-family="sans-serif" '
              f'font-size="12" height="{len(units) * (HEIGHT + MARGIN)}">')
    parts = [header + '<rect width="100%" height="100%" fill="#fff"/>']
    for row, unit in enumerate(units):
        names = sorted({name for sample in samples for name in sample if name.endswith(unit)})
        peak = max([1, *(sample.get(name, 0) for sample in samples for name in names)])
        parts.append(f'<g transform="translate({MARGIN} {row * (HEIGHT + MARGIN) + MARGIN / 2})">')
        parts += [f'<path d="M{mark / seconds * WIDTH:.0f} 0v{HEIGHT}" stroke="#ddd"/>' for mark in marks]
        parts.append(f'<path d="M0 0v{HEIGHT}h{WIDTH}" stroke="#000" fill="none"/><g text-anchor="end">'
                     f'<text x="-5" y="10">{peak:,.0f}</text><text x="-5" y="{HEIGHT}">0</text>'
                     f'<text x="{WIDTH}" y="{HEIGHT + 15}">{seconds:,.0f} s</text></g>')

        for index, name in enumerate(names):
            points = " ".join(f"{sample['seconds'] / seconds * WIDTH:.0f},{HEIGHT * (1 - sample[name] / peak):.0f}"
                              for sample in samples if name in sample)
            parts.append(f'<text x="{index * WIDTH / len(COLORS)}" y="-8" fill="{COLORS[index]}">{name}</text>'
                         f'<polyline points="{points}" stroke="{COLORS[index]}" fill="none"/>')
        parts.append("</g>")
    path.write_text("\n".join([*parts, "</svg>\n"]))
