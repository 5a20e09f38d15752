"""Two browsers chat through two servers, one of which is killed between two messages.

Needs Chromium and its driver (Debian: chromium, chromium-driver). Set QUORATE_SCREENSHOTS to a
directory to save screenshots.
"""

import os
import pathlib
import shutil
import subprocess

import pytest
from nodes import TIMEOUT, free_ports, wait_ready

if not (shutil.which("chromedriver") and shutil.which("chromium")):
    pytest.skip("SKIPPED: no chromium and chromedriver", allow_module_level=True)

from selenium import webdriver
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys
from selenium.webdriver.support.wait import WebDriverWait


class Page:
    """A browser that shows the chat page and is driven by keyboard."""

    def __init__(self, port, size, dark):
        options = webdriver.ChromeOptions()
        options.binary_location = shutil.which("chromium")
        for argument in ["headless=new", "no-sandbox", "disable-dev-shm-usage", f"window-size={size}"]:
            options.add_argument(f"--{argument}")
        if dark:
            options.add_argument("--force-dark-mode")
        service = webdriver.ChromeService(shutil.which("chromedriver"))
        self.driver = webdriver.Chrome(options=options, service=service)
        self.driver.get(f"http://127.0.0.1:{port}/")

    def wait(self, what, condition):
        waiting = WebDriverWait(self.driver, TIMEOUT, poll_frequency=0.05)
        return waiting.until(lambda _: condition(), what)

    def find(self, name):
        return self.driver.find_element(By.ID, name)

    def text(self, name):
        return self.find(name).text

    def register(self, name):
        self.wait("the page connects", lambda: self.find("name").is_displayed())
        self.find("name").send_keys(name, Keys.TAB, "correct horse")
        self.find("register").send_keys(Keys.ENTER)
        self.wait("the account is created", lambda: self.text("who") == name)

    def enter(self, room):
        self.find("room").send_keys(room, Keys.ENTER)
        self.wait("the room is open", lambda: self.text("title") == room)

    def say(self, text):
        self.find("text").send_keys(text, Keys.ENTER)

    def lines(self):
        read = "return [...document.querySelectorAll('.message:not(.waiting) p')].map(p => p.textContent)"
        return self.driver.execute_script(read)

    def expect_lines(self, *lines):
        self.wait(f"the page shows {lines}", lambda: self.lines() == list(lines))

    def picture(self, name):
        if directory := os.environ.get("QUORATE_SCREENSHOTS"):
            pathlib.Path(directory).mkdir(parents=True, exist_ok=True)
            self.driver.save_screenshot(str(pathlib.Path(directory) / f"{name}.png"))


@pytest.fixture
def servers(cluster):
    ports = free_ports(2)
    args = [os.environ["QUORATE_BINARY"], "--role", "chat", "--config", str(cluster.file), "--listen"]
    processes = [subprocess.Popen([*args, f"127.0.0.1:{port}"]) for port in ports]
    try:
        for process, port in zip(processes, ports):
            wait_ready(process, port)
        yield list(zip(processes, ports))
    finally:
        for process in processes:
            process.kill()
            process.wait()


def test_chat_continues_after_a_server_is_killed(servers):
    (process, port), (_, other) = servers
    ann, bob = Page(port, "1100,750", dark=False), Page(other, "400,750", dark=True)
    try:
        ann.register("ann")
        bob.register("bob")
        ann.enter("general")
        bob.enter("general")
        ann.say("Good morning")
        bob.expect_lines("Good morning")
        bob.say("<b>Morning</b> & more")
        ann.expect_lines("Good morning", "<b>Morning</b> & more")
        ann.picture("before")
        ann.wait("the page knows both servers", lambda: ann.driver.execute_script("return servers.length") == 2)
        process.kill()
        ann.say("Are you still there?")
        bob.expect_lines("Good morning", "<b>Morning</b> & more", "Are you still there?")
        ann.wait("the page shows its server", lambda: ann.text("state") == (
            f"Connected to http://127.0.0.1:{other} "
            f"after losing the connection to http://127.0.0.1:{port}"))
        bob.say("Of course")
        ann.expect_lines("Good morning", "<b>Morning</b> & more", "Are you still there?", "Of course")
        ann.picture("after")
        bob.picture("phone")
        for page in (ann, bob):
            errors = [line for line in page.driver.get_log("browser") if "ERR_CONNECTION" not in line["message"]]
            assert [line for line in errors if line["level"] == "SEVERE" and "WebSocket" not in line["message"]] == []
    finally:
        ann.driver.quit()
        bob.driver.quit()


def test_logout_clears_the_page(servers):
    (_, port), _ = servers
    page = Page(port, "1100,750", dark=False)
    try:
        page.register("carol")
        for room in ("one", "two"):
            page.enter(room)
        page.say("for two's eyes only")
        page.expect_lines("for two's eyes only")
        # Each room keeps its own draft.
        page.find("text").send_keys("half written")
        page.enter("one")
        assert page.find("text").get_property("value") == ""
        page.enter("two")
        assert page.find("text").get_property("value") == "half written"
        page.find("logout").click()
        page.register("dave")
        left = [page.find(name).get_property("value") for name in ("text", "room", "with", "password")]
        assert (page.text("title"), page.lines(), page.text("rooms"), left) == ("Choose a room", [], "", [""] * 4)
    finally:
        page.driver.quit()
