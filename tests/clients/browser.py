"""Headless Chromium. Needs Chromium and its driver (Debian: chromium, chromium-driver)."""

import os
import pathlib
import shutil

from nodes import TIMEOUT
from selenium import webdriver
from selenium.common.exceptions import StaleElementReferenceException
from selenium.webdriver.common.by import By
from selenium.webdriver.support.wait import WebDriverWait

IS_INSTALLED = bool(shutil.which("chromedriver") and shutil.which("chromium"))
DESKTOP = (1280, 800)
PHONE = (390, 800)


class Browser:
    """One browser tab. Elements are named by CSS selectors."""

    def __init__(self):
        options = webdriver.ChromeOptions()
        options.binary_location = shutil.which("chromium")
        for argument in ["headless=new", "no-sandbox", "disable-dev-shm-usage", "hide-scrollbars"]:
            options.add_argument(f"--{argument}")
        options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
        service = webdriver.ChromeService(shutil.which("chromedriver"))
        self.driver = webdriver.Chrome(options=options, service=service)
        self.emulate(DESKTOP)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.driver.quit()

    def emulate(self, size, dark=False, scale=1):
        self.size, self.scale = size, scale
        self.resize(*size)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.driver.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": [scheme]})

    def resize(self, width, height):
        metrics = {"width": width, "height": height, "deviceScaleFactor": self.scale, "mobile": False}
        self.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)

    def run(self, script, *arguments):
        return self.driver.execute_script(script, *arguments)

    def wait(self, what, condition):
        waiting = WebDriverWait(self.driver, TIMEOUT, 0.1, [StaleElementReferenceException])
        return waiting.until(lambda _: condition(), what)

    def find(self, selector):
        """Waits for an element and returns it."""
        return self.wait(selector, lambda: self.driver.find_element(By.CSS_SELECTOR, selector))

    def texts(self, selector):
        read = "return [...document.querySelectorAll(arguments[0])].map(e => e.textContent)"
        return self.run(read, selector)

    def expect(self, selector, text):
        """Waits until an element contains `text`."""
        try:
            self.wait(selector, lambda: any(text in found for found in self.texts(selector)))
        except Exception as error:
            raise AssertionError(f"no {text!r} in {selector}: {self.texts(selector)}") from error

    def screenshot(self):
        """Returns the whole page as a PNG."""
        self.resize(self.size[0], self.run("return document.body.scrollHeight"))
        self.driver.execute_async_script("requestAnimationFrame(() => requestAnimationFrame(arguments[0]))")
        picture = self.driver.get_screenshot_as_png()
        self.resize(*self.size)
        return picture

    def picture(self, name):
        """Saves a screenshot if QUORATE_SCREENSHOTS names a directory."""
        if directory := os.environ.get("QUORATE_SCREENSHOTS"):
            pathlib.Path(directory).mkdir(parents=True, exist_ok=True)
            (pathlib.Path(directory) / f"{name}.png").write_bytes(self.screenshot())
