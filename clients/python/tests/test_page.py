"""The library's page shows the quick start as it is."""

from pathlib import Path

LIBRARY = Path(__file__).parents[1]


def test_the_page_has_the_quick_start():
    page = (LIBRARY.parents[1] / "docs/libraries/python.md").read_text()
    for name in ["events", "place", "bill"]:
        assert f"```python\n{(LIBRARY / f'quickstart/{name}.py').read_text()}```" in page
