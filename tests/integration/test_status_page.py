"""The page at `/` in a real browser: real nodes for a run that is well, recorded answers for what seldom happens.

With `PICTURES=FOLDER`, it also writes pictures of the recorded answers there.
"""

from __future__ import annotations

import io
import os
import shutil
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from axe_playwright_python.async_playwright import Axe
from PIL import Image
from playwright.async_api import Browser, BrowserContext, Page, async_playwright, expect

from adpsgd_node.core.membership.member import Phase
from adpsgd_node.daemon.control.http import HttpServer, HttpSources
from adpsgd_node.daemon.status.status_json import to_json
from adpsgd_node.wire.admin import Status
from support import run_pictures
from support.node_process import PATIENCE_S, node_group
from support.patience import on_clock

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
TOKEN = "a secret of 32 characters, or so"
LAPTOP, PHONE = {"width": 1160, "height": 900}, {"width": 390, "height": 844}

pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(CHROMIUM is None, reason="no Chromium is installed: apt-get install chromium"),
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(5 * PATIENCE_S),
]


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def browser() -> AsyncIterator[Browser]:
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=CHROMIUM)
        yield browser
        await browser.close()


class Window:
    """A browser's window that has been shown nothing yet, and what its console says."""

    def __init__(self, context: BrowserContext, page: Page) -> None:
        self.context, self.page = context, page
        self.complaints: list[str] = []
        page.on("pageerror", lambda error: self.complaints.append(str(error)))
        page.on("console", lambda line: self.complaints.append(line.text) if line.type == "error" else None)


@asynccontextmanager
async def window(browser: Browser, **options: Any) -> AsyncIterator[Window]:
    """Open one with storage of its own."""
    context = await browser.new_context(**{"viewport": LAPTOP, "reduced_motion": "reduce", **options})
    context.set_default_timeout(1000 * on_clock(PATIENCE_S))
    expect.set_options(timeout=1000 * on_clock(PATIENCE_S))
    yield Window(context, await context.new_page())
    await context.close()


@asynccontextmanager
async def told(status: Callable[[], dict[str, object]], token: str = "") -> AsyncIterator[str]:
    """Serve the page with recorded answers; gives its address."""
    sources = HttpSources(
        metrics=lambda: b"",
        unready=lambda: None,
        status=lambda: "",
        status_json=status,
        history=run_pictures.history,
    )
    server = HttpServer("127.0.0.1", 0, sources, token=token)
    try:
        yield f"http://{await server.start()}/"
    finally:
        await server.close()


async def faults(page: Page) -> list[str]:
    """Check the current page with axe-core."""
    results = await Axe().run(page)
    return [f"{fault['id']}: {fault['help']}: {fault['nodes'][0]['html']}" for fault in results.response["violations"]]


async def keep_picture(page: Page, name: str) -> None:
    if folder := os.environ.get("PICTURES"):
        picture = Image.open(io.BytesIO(await page.screenshot(full_page=True))).convert("RGB")
        picture.quantize(dither=Image.Dither.NONE).save(Path(folder) / f"{name}.png", optimize=True)


async def test_any_node_shows_the_whole_run(browser: Browser, tmp_path: Path) -> None:
    async with node_group(tmp_path) as nodes, window(browser, reduced_motion="no-preference") as seen:
        options = ["--samples=100000000", "--max-slowdown=100"]
        run = await nodes.start_run("n0", "n1", "n2", options=options, script=["--steps-per-s=20"])
        status = await run[2].wait_for(lambda status: len(status.members) == 3, "everybody being there")
        page = seen.page
        await page.goto(f"http://{status.http_address}/")
        await expect(page.locator("#run")).to_have_text("test")
        await expect(page.locator("#well")).to_have_text("No problems. 3 nodes take part.")
        rows = page.locator("#nodes tbody tr")
        await expect(rows).to_have_count(3)
        for index in range(3):
            await expect(rows.nth(index).locator("th span")).to_have_text(f"n{index}")
            await expect(rows.nth(index)).to_contain_text("training")
            await expect(rows.nth(index).locator("[data-key=device]")).to_have_text("CPU")
            await expect(rows.nth(index).locator(".speed span")).not_to_have_text("–")
        await expect(page.locator("#graph line")).to_have_count(3)  # the exchange of the two others included
        await expect(page.locator("#loss-curve path")).to_have_count(1)
        assert seen.complaints == []


CASES = [
    ("healthy", run_pictures.healthy(), ["No problems. 8 nodes take part.", "amber-1"]),
    (
        "node-dead",
        run_pictures.one_dead(),
        ["birch-3 No answer for 4 min.", "restart it with the same options", "silent for 4 min"],
    ),
    (
        "partition",
        run_pictures.partitioned(),
        ["birch-1, birch-2, birch-3, birch-4", "check the network between them"],
    ),
    (
        "stalled",
        run_pictures.stalled(),
        ["amber-3 Its script is stuck.", 'with node.busy("validation"):', "not finite"],
    ),
    ("finished", run_pictures.finished(), ["The run is finished. Its model is in runs/resnet50/amber-1."]),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("picture", "status", "words"),
    [pytest.param(*case, id=case[0]) for case in CASES],
)
async def test_what_is_wrong_can_be_read_by_everybody(
    browser: Browser, picture: str, status: Status, words: list[str]
) -> None:
    async with told(lambda: to_json(status)) as url, window(browser) as seen:
        page = seen.page
        await page.goto(url)
        for text in words:
            await expect(page.locator("main")).to_contain_text(text)
        for scheme, size in (("light", LAPTOP), ("dark", LAPTOP), ("dark", PHONE)):
            await page.emulate_media(color_scheme=scheme)
            await page.set_viewport_size(size)
            assert await faults(page) == [], (scheme, size)
            assert await page.get_by_role("row").count() == 9  # to a screen reader it is a table on a phone, too
            assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth"), size
            if scheme == "light" or picture == "healthy":
                await keep_picture(page, f"page-{picture}-{scheme}-{size['width']}")
        assert seen.complaints == []


@pytest.mark.slow
async def test_large_run_is_counted_and_lists_the_nodes_to_look_at_first(browser: Browser) -> None:
    status = run_pictures.large_hurt()
    async with told(lambda: to_json(status)) as url, window(browser) as seen:
        page = seen.page
        await page.goto(url)
        await expect(page.locator("#conditions button")).to_have_text(
            ["12 dead", "13 slow", "103 training", "128 in all"]
        )
        await expect(page.locator("#tiles i")).to_have_count(128)
        await expect(page.locator("#tiles .bad")).to_have_count(12)
        await expect(page.locator("#problems li")).to_have_count(1)
        await expect(page.locator("#graph")).to_be_hidden()
        states = page.locator("#nodes tbody .state")
        await expect(states).to_contain_text([*["silent"] * 3, *["slow"] * 3, *["training"] * 4])
        for scheme, size in (("light", LAPTOP), ("dark", PHONE)):
            await page.emulate_media(color_scheme=scheme)
            await page.set_viewport_size(size)
            assert await faults(page) == [], (scheme, size)
            assert await page.evaluate("document.documentElement.scrollWidth <= innerWidth"), size
            await keep_picture(page, f"page-large-{scheme}-{size['width']}")
        for button, rows in (("13 slow", 13), ("128 in all", 128), ("128 in all", 10)):
            await page.get_by_role("button", name=button).click()
            await expect(states).to_have_count(rows)
            await expect(page.get_by_role("button", name=button)).to_be_focused()
        status = run_pictures.healthy()
        await expect(page.locator("#graph")).to_be_visible()
        await expect(page.locator("#overview")).to_be_hidden()
        assert seen.complaints == []


@pytest.mark.slow
async def test_phone_shows_the_table_before_the_graph_and_a_wide_window_after_it(browser: Browser) -> None:
    async with told(lambda: to_json(run_pictures.healthy())) as url, window(browser) as seen:
        await seen.page.goto(url)
        await expect(seen.page.locator("#nodes tbody tr")).to_have_count(8)
        for size, order in (
            (PHONE, ["nodes", "logged", "pictures"]),
            (LAPTOP, ["pictures", "nodes", "logged"]),
        ):
            await seen.page.set_viewport_size(size)
            tops = {name: await seen.page.locator(f"#{name}").bounding_box() for name in order}
            assert sorted(order, key=lambda name: tops[name]["y"]) == order, size  # type: ignore[index]


@pytest.mark.slow
async def test_logged_values_are_listed_by_name_and_the_last_loss_stays_when_the_run_is_over(browser: Browser) -> None:
    status = run_pictures.healthy()
    async with told(lambda: to_json(status)) as url, window(browser) as seen:
        await seen.page.goto(url)
        listed = seen.page.get_by_role("region", name="Logged by amber-1")
        await expect(listed.locator("dt")).to_have_text(["learning_rate", "eval/loss", "eval/top1", "eval/top5"])
        await expect(listed.locator("dd").first).to_have_text("0.0375")

        status = replace(run_pictures.finished(), logged=())
        await expect(listed).to_be_hidden()
        await expect(seen.page.locator("#left")).to_have_text("done")
        await expect(seen.page.locator("#loss")).to_have_text("0.434")
        await expect(seen.page.locator("#loss-curve output")).to_have_text("0.434")


@pytest.mark.slow
async def test_one_silence_has_one_length_on_the_whole_page(browser: Browser) -> None:
    status = run_pictures.one_dead()
    members = tuple(
        replace(entry, heard_s=52.5, gone_s=41.0) if entry.member.name == "birch-3" else entry
        for entry in status.members
    )
    async with told(lambda: to_json(replace(status, members=members))) as url, window(browser) as seen:
        await seen.page.goto(url)
        await expect(seen.page.locator("#problems li")).to_contain_text("No answer for 53 s.")
        row = seen.page.locator("#nodes tr[data-name=birch-3]")
        await expect(row.locator(".state")).to_have_text("silent for 53 s")
        await expect(row.locator("[data-key=heard]")).to_have_text("53 s ago")


@pytest.mark.slow
async def test_whatever_a_node_says_stays_text(browser: Browser) -> None:
    trap = '<img src=x onerror="window.sprung=1"><script>window.sprung=1</script>\'"`${1}'
    status = to_json(run_pictures.one_dead())
    status |= dict.fromkeys(("run", "node", "algorithm", "topology", "codec", "output"), trap)
    status["logged"] = {trap: 1.0}
    status["problems"] = [{"nodes": [trap], "problem": trap, "remedy": trap}]
    members: Any = status["members"]
    for member in members[:3]:
        member |= {"name": trap + member["name"], "device": trap, "version": trap, "busy": trap}
    async with told(lambda: status) as url, window(browser) as seen:
        await seen.page.goto(url)
        await expect(seen.page.locator("#run")).to_have_text(trap)
        await expect(seen.page.locator("#problems b")).to_have_text(trap)
        await expect(seen.page.locator("#logged dt")).to_have_text(trap)
        await expect(seen.page.locator("#nodes tbody [data-key=device]").first).to_have_text(trap)
        assert await seen.page.locator("img, script:not(:first-of-type), iframe").count() == 0
        assert await seen.page.evaluate("window.sprung") is None
        assert seen.complaints == []


@pytest.mark.slow
async def test_token_is_asked_for_and_stays_in_its_tab(browser: Browser) -> None:
    async with told(lambda: to_json(run_pictures.healthy()), TOKEN) as url, window(browser) as seen:
        page = seen.page
        await page.goto(url)
        await expect(page.get_by_role("textbox", name="Token")).to_be_focused()
        assert await faults(page) == []
        await page.keyboard.type("another one")
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("alert")).to_have_text("That is not the node's token.")
        await page.keyboard.type(TOKEN)
        await page.keyboard.press("Enter")
        await expect(page.locator("#run")).to_have_text("resnet50")
        await page.reload()
        await expect(page.locator("#run")).to_have_text("resnet50")
        assert page.url == url
        assert await seen.context.cookies() == []
        assert await page.evaluate("localStorage.length") == 0
        other = await seen.context.new_page()
        await other.goto(url)
        await expect(other.get_by_role("textbox", name="Token")).to_be_visible()


@pytest.mark.slow
async def test_page_can_be_held_still_by_keyboard(browser: Browser) -> None:
    asked = 0

    def status() -> dict[str, object]:
        nonlocal asked
        asked += 1
        return to_json(replace(run_pictures.healthy(), uptime_s=3600.0 * asked))

    async with told(status) as url, window(browser) as seen:
        await seen.page.goto(url)
        await expect(seen.page.locator("#seen")).to_contain_text("up for 2 h")  # it asks again by itself
        for _ in range(3):  # two links come first
            await seen.page.keyboard.press("Tab")
        pause = seen.page.get_by_role("button", name="Pause")
        await expect(pause).to_be_focused()
        await seen.page.keyboard.press("Enter")
        await expect(pause).to_have_attribute("aria-pressed", "true")
        before = asked
        await seen.page.wait_for_timeout(2500)  # longer than it waits between two questions
        assert asked == before
        await seen.page.keyboard.press("Enter")
        await expect(seen.page.locator("#seen")).to_contain_text(f"up for {before + 1} h")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("phase", "words"), [(Phase.TRAINING, "does not answer any more"), (Phase.FINISHED, "has ended, as nodes do")]
)
async def test_node_that_ends_leaves_its_last_word_and_why(browser: Browser, phase: Phase, words: str) -> None:
    status = run_pictures.healthy()
    status = replace(status, self_member=replace(status.self_member, phase=phase))
    async with window(browser) as seen:
        async with told(lambda: to_json(status)) as url:
            await seen.page.goto(url)
            await expect(seen.page.locator("#run")).to_have_text("resnet50")
        await expect(seen.page.get_by_role("alert")).to_contain_text(words)
        await expect(seen.page.locator("#nodes tbody tr")).to_have_count(8)
