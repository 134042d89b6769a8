"""Draw the ORM job's throughput for each library as an SVG bar chart."""

from .libraries import LIBRARIES
from .results import Results, format_number

TITLE = "Jobs per second that insert one row with the ORM"
WIDTH = 740
TOP = 52
BARS_LEFT = 170
MAX_BAR_WIDTH = 500
BAR_HEIGHT = 16
ROW_HEIGHT = 48
# The chart has its own background, so it stays legible if the page's theme differs from the system's.
STYLE = """\
  svg { --paper: #fff; --ink: #1f2328; --defaults: #7fb2e5; --tuned: #0a4f9c; }
  @media (prefers-color-scheme: dark) {
    svg { --paper: #131416; --ink: #e6edf3; --defaults: #3672b5; --tuned: #a5d1ff; }
  }
  text { fill: var(--ink); font: 14px sans-serif; }
  .title { font-weight: bold; }
  .library { text-anchor: end; }
  .background { fill: var(--paper); }
  .defaults { fill: var(--defaults); }
  .tuned { fill: var(--tuned); }"""


def render_chart(results: Results) -> str:
    """Return an SVG document with two bars for each library, ordered by the tuned rate."""
    rates = {
        library.title: {label: results.median(f"orm/{name}/{label}") for label in ("defaults", "tuned")}
        for name, library in LIBRARIES.items()
    }
    scale = MAX_BAR_WIDTH / max(max(bars.values()) for bars in rates.values())
    height = TOP + ROW_HEIGHT * len(rates)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" '
        f'viewBox="0 0 {WIDTH} {height}" role="img">',
        f"<title>{TITLE}</title>",
        f"<style>\n{STYLE}\n</style>",
        f'<rect class="background" width="{WIDTH}" height="{height}" rx="6"/>',
        f'<text class="title" x="16" y="28">{TITLE}</text>',
    ]
    for x, label in ((550, "defaults"), (655, "tuned")):
        lines.append(f'<rect class="{label}" x="{x}" y="16" width="14" height="14"/>')
        lines.append(f'<text x="{x + 20}" y="28">{label.capitalize()}</text>')
    for row, title in enumerate(sorted(rates, key=lambda title: -rates[title]["tuned"])):
        y = TOP + row * ROW_HEIGHT
        lines.append(f'<text class="library" x="{BARS_LEFT - 10}" y="{y + 22}">{title}</text>')
        for label, rate in rates[title].items():
            width = round(rate * scale)
            lines.append(
                f'<rect class="{label}" x="{BARS_LEFT}" y="{y}" width="{width}" height="{BAR_HEIGHT}"/>'
            )
            lines.append(f'<text x="{BARS_LEFT + width + 6}" y="{y + 13}">{format_number(rate)}</text>')
            y += BAR_HEIGHT + 2
    return "\n".join([*lines, "</svg>\n"])
