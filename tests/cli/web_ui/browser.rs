//! Drives a headless Chromium through the `DevTools` protocol, for tests that click and type.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};

use data_encoding::BASE64;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::until;

/// A browser with one tab. Dropping it ends the browser.
pub struct Browser {
    process: Child,
    replies: BufReader<ChildStdout>,
    last_id: u64,
    /// The protocol session of the tab.
    session: Option<Value>,
    _profile: TempDir,
}

impl Browser {
    /// Loads a URL.
    pub fn open(url: &str) -> Self {
        crate::assert_installed("chromium");

        let profile = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        // Chromium reads the protocol from descriptor 3 and writes it to descriptor 4.
        command
            .args(["-c", r#"exec chromium "$@" 3<&0 4>&1 >/dev/null"#, "sh"])
            .args(["--headless", "--remote-debugging-pipe", "--disable-gpu"])
            .args(["--no-first-run", "--disable-sync"])
            .args([
                "--disable-background-networking",
                "--disable-component-update",
            ])
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        if profile.path().metadata().unwrap().uid() == 0 {
            // The browser's sandbox does not work as root.
            command.arg("--no-sandbox");
        }
        let mut process = command.spawn().unwrap();
        let mut browser = Self {
            replies: BufReader::new(process.stdout.take().unwrap()),
            process,
            last_id: 0,
            session: None,
            _profile: profile,
        };

        let tab = browser.call("Target.createTarget", &json!({ "url": "about:blank" }));
        let tab = json!({ "targetId": tab["targetId"], "flatten": true });
        browser.session = Some(browser.call("Target.attachToTarget", &tab)["sessionId"].take());
        // Far from UTC, so that a confusion of local and UTC dates shows.
        browser.call(
            "Emulation.setTimezoneOverride",
            &json!({ "timezoneId": "Asia/Tokyo" }),
        );
        browser.call("Page.navigate", &json!({ "url": url }));
        browser
    }

    /// Calls a method and returns its result, which is null if the call fails.
    fn call(&mut self, method: &str, params: &Value) -> Value {
        self.last_id += 1;
        let mut request = json!({ "id": self.last_id, "method": method, "params": params });
        if let Some(session) = &self.session {
            request["sessionId"] = session.clone();
        }
        let input = self.process.stdin.as_mut().unwrap();
        input.write_all(format!("{request}\0").as_bytes()).unwrap();

        loop {
            let mut bytes = Vec::new();
            self.replies.read_until(0, &mut bytes).unwrap();
            assert_eq!(bytes.pop(), Some(0), "the browser has exited");
            let mut reply: Value = serde_json::from_slice(&bytes).unwrap();
            if reply["id"] == self.last_id {
                return reply["result"].take();
            }
        }
    }

    pub fn set_width(&mut self, width: u32) {
        let size =
            json!({ "width": width, "height": 900, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", &size);
    }

    /// Saves a screenshot for review, if `CONSILIENCE_SCREENSHOTS` names a directory.
    pub fn capture(&mut self, name: &str) {
        if let Some(directory) = std::env::var_os("CONSILIENCE_SCREENSHOTS") {
            let data = self.call("Page.captureScreenshot", &json!({}))["data"].take();
            let image = BASE64.decode(data.as_str().unwrap().as_bytes()).unwrap();
            std::fs::write(Path::new(&directory).join(format!("{name}.png")), image).unwrap();
        }
    }

    /// Evaluates JavaScript. Returns null if it throws or the page is still loading.
    pub fn eval(&mut self, script: &str) -> Value {
        let params = json!({ "expression": script, "returnByValue": true });
        self.call("Runtime.evaluate", &params)["result"]["value"].take()
    }

    /// Returns the visible text of the first element that matches a CSS selector.
    pub fn text(&mut self, selector: &str) -> String {
        let text = self.eval(&format!(
            "document.querySelector({}).innerText",
            json!(selector)
        ));
        text.as_str().unwrap_or_default().into()
    }

    /// Waits until an element shows a text, and returns the element's whole text.
    pub fn wait_for(&mut self, selector: &str, expected: &str) -> String {
        let mut text = String::new();
        until(&format!("{selector} shows {expected}"), || {
            text = self.text(selector);
            text.contains(expected)
        });
        text
    }

    /// Clicks the first visible element that matches a selector and has this text, once it exists.
    pub fn click(&mut self, selector: &str, text: &str) {
        let script = format!(
            "{{ const element = [...document.querySelectorAll({})].find(element =>
                   element.checkVisibility() && !element.ariaDisabled && element.innerText === {});
                element.click(); true }}",
            json!(selector),
            json!(text),
        );
        until(&format!("{selector} {text} is clicked"), || {
            self.eval(&script) == true
        });
    }

    /// Sets the value of a form field, once the field is visible and accepts the value.
    pub fn fill(&mut self, selector: &str, value: &str) {
        let script = format!(
            "{{ const field = document.querySelector({}), value = {};
                field.value = value;
                field.checkVisibility() && field.value === value && ['input', 'change']
                    .every(name => field.dispatchEvent(new Event(name, {{ bubbles: true }}))) }}",
            json!(selector),
            json!(value),
        );
        until(&format!("{selector} is set to {value}"), || {
            self.eval(&script) == true
        });
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Chromium exits when its pipe is closed, which `wait` does first.
        let _ = self.process.wait();
    }
}
