"""Draws the pictures of the manual from what real stores return.

Run `python docs/pictures/make.py` with `consilience` and `chromium` on the PATH, after a change of the pages or of this file.
"""

import json
import subprocess
import tempfile
import time
from html import escape
from pathlib import Path
from urllib.request import urlopen

FOLDER = Path(__file__).parent
MEMORY = FOLDER.parent.parent / "examples" / "memory.jsonl"
PAGE = "127.0.0.1:9747"

LEARNED = {
    "laptop": [("units", "Use metres and °C."), ("answers", "Keep answers short.")],
    "desktop": [("deploys", "Deploy on Tuesdays."), ("answers", "Keep answers short.")],
    "server": [("tests", "Test before each push.")],
}
"""What the assistants on three machines learn while they cannot reach each other."""

COLORS = {"laptop": "#2f6fd0", "desktop": "#c2571a", "server": "#2e8555"}
WIDTH, CARD, LINE = 800, 240, 30


def consilience(store: Path, *arguments: str, text: str = "") -> str:
    """Run the command, and return what it prints."""
    command = ["consilience", "--store", str(store), *arguments]
    return subprocess.run(command, input=text, stdout=subprocess.PIPE, text=True, check=True).stdout


def known(store: Path) -> dict[str, tuple[str, list[str]]]:
    """Return the text of each pattern, and which machines have learned it."""
    rows = map(json.loads, consilience(store, "ls", "--json").splitlines())
    return {row["pattern"]: (row["text"], row["episodes"]) for row in rows}


def card(machine: str, left: int, top: int, patterns: dict[str, tuple[str, list[str]]]) -> str:
    """Draw what a machine knows."""
    lines = [
        (
            f'<rect x="{left}" y="{top}" width="{CARD}" height="{46 + LINE * len(patterns)}" rx="8" '
            'fill="#ffffff" stroke="#b8c0cc"/>'
        ),
        f'<text x="{left + 14}" y="{top + 26}" font-weight="bold">{escape(machine)}</text>',
    ]
    for number, (text, machines) in enumerate(patterns.values()):
        y = top + 54 + LINE * number
        for at, learned_by in enumerate(machines):
            color = COLORS[learned_by]
            lines.append(f'<circle cx="{left + 20 + 14 * at}" cy="{y - 5}" r="5" fill="{color}"/>')
        lines.append(f'<text x="{left + 52}" y="{y}">{escape(text)}</text>')
    return "\n".join(lines)


def draw_idea(folder: Path) -> None:
    """Draw three machines that learn alone, and what they know after they have met."""
    stores = {machine: folder / machine for machine in LEARNED}
    for machine, learned in LEARNED.items():
        for pattern, text in learned:
            consilience(stores[machine], "observe", pattern, machine, "--text", text)
    alone = {machine: known(store) for machine, store in stores.items()}
    for source in [*stores.values()] * 2:
        for target in stores.values():
            consilience(target, "load", "-", text=consilience(source, "dump"))
    together = {machine: known(store) for machine, store in stores.items()}
    if len({consilience(store, "root") for store in stores.values()}) != 1:
        raise SystemExit("the stores differ")
    below = 76 + 46 + LINE * max(map(len, alone.values()))
    height = below + 76 + 46 + LINE * max(map(len, together.values())) + 16
    parts = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" '
            'font-family="system-ui, sans-serif" font-size="14" fill="#1f2933">'
        ),
        f'<rect width="{WIDTH}" height="{height}" rx="12" fill="#f3f5f8"/>',
        f'<text x="{WIDTH / 2}" y="36" text-anchor="middle">Each machine learns alone, also offline.</text>',
        (
            f'<text x="{WIDTH / 2}" y="{below + 40}" text-anchor="middle">'
            "↓ When they meet, all know the same. No leader decides, and nothing is lost.</text>"
        ),
    ]
    for top, patterns in ((54, alone), (below + 58, together)):
        for number, machine in enumerate(stores):
            parts.append(card(machine, 20 + number * (CARD + 20), top, patterns[machine]))
    (FOLDER / "idea.svg").write_text("\n".join([*parts, "</svg>\n"]))


def show_memories(folder: Path) -> None:
    """Take a picture of the page with facts."""
    store = folder / "memories"
    consilience(store, "mcp", "--import", str(MEMORY))
    served = [
        "serve",
        "--no-mdns",
        "--listen",
        "/ip4/127.0.0.1/tcp/0",
        "--http",
        PAGE,
        "--name",
        "laptop",
    ]
    with subprocess.Popen(["consilience", "--store", str(store), *served]) as process:
        for _ in range(50):
            time.sleep(0.1)
            try:
                urlopen(f"http://{PAGE}/metrics").close()
                break
            except OSError:
                continue
        browser = ["chromium", "--headless", "--no-sandbox", "--hide-scrollbars"]
        picture = f"--screenshot={FOLDER / 'memories.png'}"
        page = f"http://{PAGE}/memories?token={(store / 'http.token').read_text()}"
        wait = ["--window-size=800,720", "--virtual-time-budget=3000"]
        subprocess.run([*browser, *wait, picture, page], check=True, capture_output=True)
        process.terminate()


def main() -> None:
    """Draw both."""
    with tempfile.TemporaryDirectory() as folder:
        draw_idea(Path(folder))
        show_memories(Path(folder))


if __name__ == "__main__":
    main()
