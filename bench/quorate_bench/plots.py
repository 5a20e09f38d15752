"""SVG charts that compare systems. Each bar or row carries its system's name beside its colour."""

import math
from html import escape

WIDTH, MARGIN, ROW = 820, 20, 22  # pixels
COLUMN = (WIDTH - 2 * MARGIN) / 2
LABEL_WIDTH = 26  # pixels that the label above a bar needs
LONG_WAIT = 100_000  # microseconds
INK, FAINT, GRID = "#1f2328", "#59636e", "#d0d7de"
# The Okabe-Ito palette, which is safe for red-green colour blindness.
COLOURS = {"Quorate": "#0072b2", "Redis": "#d55e00", "Valkey": "#e69f00", "etcd": "#009e73"}
BOLD, END, MIDDLE = 'font-weight="bold"', 'text-anchor="end"', 'text-anchor="middle"'
SMALL = f'font-size="12" fill="{FAINT}"'


def milliseconds(microseconds):
    value = microseconds / 1000
    return f"{value:,.{0 if value >= 10 else 1 if value >= 1 else 2}f} ms"


def table(header, rows):
    """Returns the lines of a Markdown table."""
    rows = [header, ["---"] * len(header), *rows]
    return [*(f"| {' | '.join(row)} |" for row in rows), ""]


def text(x, y, content, attributes=""):
    return f'<text x="{x:.0f}" y="{y:.0f}" {attributes}>{escape(content)}</text>'


def document(parts, height):
    """Returns an SVG file. Its opaque background keeps it readable on light and dark pages."""
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
        f'viewBox="0 0 {WIDTH} {height}" font-family="Helvetica, Arial, sans-serif" '
        f'font-size="13" fill="{INK}">',
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#ffffff"/>', *parts, "</svg>\n"])


def _heading(title, note):
    return [text(MARGIN, 30, title, f'font-size="17" {BOLD}'), text(MARGIN, 50, note, SMALL)]


def _rectangle(x, y, width, height, colour):
    return f'<rect x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}" fill="{colour}"/>'


def _path(commands, colour=INK, attributes=""):
    return f'<path d="{commands}" stroke="{colour}" fill="none" {attributes}/>'


def bars(title, note, panels):
    """Draws {panel: {system: (median, minimum, maximum)}}. All panels share one scale."""
    scale = (COLUMN - 140) / max(1, *(high for panel in panels.values() for *_, high in panel.values()))
    parts, height = _heading(title, note), 0
    for index, (name, panel) in enumerate(panels.items()):
        x, y = MARGIN + index % 2 * COLUMN, 84 + index // 2 * (ROW * len(panel) + 40)
        parts.append(text(x, y, name, BOLD))
        for system, (median, low, high) in panel.items():
            y += ROW
            parts += [text(x, y, system),
                      _rectangle(x + 60, y - 12, median * scale, 16, COLOURS[system]),
                      _path(f"M{x + 60 + low * scale:.1f} {y - 8}v8m0 -4"
                            f"h{(high - low) * scale:.1f}m0 -4v8"),
                      text(x + 66 + high * scale, y, f"{median:,.0f}")]
        height = y + MARGIN
    return document(parts, height)


def latencies(title, note, panels):
    """Draws {panel: {system: (p50, p99) in microseconds, or None}} on a logarithmic axis."""
    values = [max(1, value) for panel in panels.values() for pair in panel.values()
              for value in pair or ()] or [1000]
    lowest, highest = math.floor(math.log10(min(values))), math.floor(math.log10(max(values))) + 1
    left, right = MARGIN + 90, WIDTH - 190

    def position(value):
        return left + (right - left) * (math.log10(max(1, value)) - lowest) / (highest - lowest)

    parts, y = _heading(title, note), 56
    parts += [text(right + 80, 84, "● p50", f"{END} {BOLD}"),
              text(right + 160, 84, "○ p99", f"{END} {BOLD}")]
    for name, panel in panels.items():
        y += ROW + 6
        parts.append(text(MARGIN, y, name, BOLD))
        parts += [_path(f"M{position(10 ** power):.1f} {y + 8}v{ROW * len(panel)}", GRID)
                  for power in range(lowest, highest + 1)]
        for system, pair in panel.items():
            y += ROW
            parts.append(text(MARGIN + 12, y, system))
            if not pair:
                parts.append(text(right + 160, y, "rate not sustained", f"{END} {SMALL}"))
                continue
            (p50, p99), colour = map(position, pair), COLOURS[system]
            parts.append(_path(f"M{p50:.1f} {y - 4}H{p99:.1f}", colour, 'stroke-width="2"'))
            for x, fill, column, value in zip((p50, p99), (colour, "#ffffff"), (80, 160), pair):
                parts += [f'<circle cx="{x:.1f}" cy="{y - 4}" r="5" fill="{fill}" stroke="{colour}" '
                          'stroke-width="2"/>', text(right + column, y, milliseconds(value), END)]
    parts += [text(position(10 ** power), y + ROW + 2, f"{10 ** power / 1000:,g} ms", MIDDLE)
              for power in range(lowest, highest + 1)]
    return document(parts, y + ROW + MARGIN)


def timelines(title, note, panels, rate, fault_at):
    """Draws {column: {system: (caption, seconds)}}, with a line at the offered `rate`.

    A second is its number of operations and its longest latency in microseconds.
    """
    plot_width, plot_height = COLUMN - 70, 90
    peak = max(rate, *(max(values)[0] for panel in panels.values() for _, values in panel.values()))
    peak *= 1.15  # leaves room for a label
    parts = _heading(title, note)
    parts.append(text(MARGIN, 66, "Bars above the dashed line include the backlog. A label gives "
                      f"that second's longest wait, if over {LONG_WAIT / 1e6:g} s.", SMALL))
    for index, (name, panel) in enumerate(panels.items()):
        x, y = MARGIN + index * COLUMN, 96
        left = x + 42
        parts.append(text(x, y, name, f'font-size="15" {BOLD}'))
        for system, (caption, values) in panel.items():
            parts += [text(x, y + 24, system, BOLD), text(x + 58, y + 24, caption, SMALL)]
            y += plot_height + 36
            step, offered = plot_width / len(values), y - rate / peak * plot_height
            for second, (value, wait) in enumerate(values):
                height = value / peak * plot_height
                parts.append(_rectangle(left + second * step + 1, y - height, step - 2, height,
                                        COLOURS[system]))
                if wait > LONG_WAIT and step >= LABEL_WIDTH:
                    parts.append(text(left + (second + 0.5) * step, min(y - height, offered) - 4,
                                      f"{wait / 1e6:.1f} s", f'{MIDDLE} font-size="11"'))
            parts += [_path(f"M{left} {y}h{plot_width}"),
                      _path(f"M{left} {offered:.1f}h{plot_width}", INK, 'stroke-dasharray="4 3"'),
                      _path(f"M{left + fault_at * step:.1f} {y + 4}v{-plot_height - 4}"),
                      text(left - 5, offered + 4, f"{rate:,}", f"{END} {SMALL}"),
                      text(left - 5, y + 4, "0", f"{END} {SMALL}")]
        parts += [text(left + second * step, y + 18, f"{second} s", f"{MIDDLE} {SMALL}")
                  for second in range(0, len(values) + 1, math.ceil(len(values) / 10))]
        parts.append(text(left + fault_at * step, y + 34, "failure", MIDDLE))
    return document(parts, y + 34 + MARGIN)


def curves(title, note, panels, events):
    """Draws {panel: one value per second}, with a vertical line at each of {event: second}."""
    left, width, height, y = MARGIN + 50, WIDTH - 2 * MARGIN - 50, 110, 60
    parts, step = _heading(title, note), width / max(map(len, panels.values()))
    for name, values in panels.items():
        parts.append(text(MARGIN, y + 24, name, BOLD))
        y += height + 40
        peak = max(1, *values)
        points = " ".join(f"{left + (second + 0.5) * step:.1f} {y - value / peak * height:.1f}"
                          for second, value in enumerate(values))
        parts += [_path(f"M{left + second * step:.1f} {y + 4}v{-height - 4}", GRID)
                  for second in events.values()]
        parts += [_path(f"M{left} {y}h{width}"),
                  _path(f"M{points}", COLOURS["Quorate"], 'stroke-width="2"'),
                  text(left - 5, y - height + 4, f"{peak:,.0f}", f"{END} {SMALL}"),
                  text(left - 5, y + 4, "0", f"{END} {SMALL}")]
    for name, second in events.items():
        parts += [text(left + second * step, y + 18, f"{second:.0f} s", f"{MIDDLE} {SMALL}"),
                  text(left + second * step, y + 34, name, MIDDLE)]
    return document(parts, y + 34 + MARGIN)
