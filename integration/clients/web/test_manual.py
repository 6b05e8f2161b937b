"""The manual that the node serves. `Case` fails on anything that the content security policy blocks."""

from case import Case


class Manual(Case):
    def test_a_page_links_to_its_topic_where_the_search_works(self):
        page = self.page
        self.as_root("/cluster/backup")
        link = "document.querySelector('main a[aria-label=Help][href*=backup]')?.href"
        page.open(page.wait("the link to the manual", link))
        page.wait("the heading", "document.querySelector(':target')?.innerText === 'Scheduled backups'")
        page.wait("the table of contents", "document.querySelector('#mdbook-sidebar a[href*=tutorial]')")
        page.run("document.getElementById('mdbook-search-toggle').click()")
        page.wait("the index", "window.search.index && document.activeElement.id === 'mdbook-searchbar'")
        page.type("watchdog")
        page.wait("a result", "document.querySelector('#mdbook-searchresults a[href*=watchdog]')")
