"""Links within the repository lead to existing files and headings."""

import unittest

from pages import PAGES, ROOT, anchors, links


class Links(unittest.TestCase):
    def test_every_link_has_a_target(self):
        for page in [*PAGES, *ROOT.glob("tests/*/*/README.md")]:
            for link in links(page):
                with self.subTest(page=page.name, link=link):
                    path, _, anchor = link.partition("#")
                    target = page.parent / path if path else page
                    self.assertTrue(target.exists(), "no such file")
                    if anchor:
                        self.assertIn(anchor, anchors(target))

    def test_the_index_lists_every_page(self):
        index = ROOT / "docs/README.md"
        listed = {(index.parent / link).resolve() for link in links(index)}
        self.assertEqual(set(PAGES) - listed, {ROOT / "README.md", index})
