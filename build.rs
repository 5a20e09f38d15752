//! Sets `QUORATE_COMMIT` to the git commit being built, or to `unknown` in a debug build or outside
//! a checkout.

#![allow(clippy::disallowed_macros, reason = "cargo reads its instructions from stdout")]

use std::path::Path;
use std::process::Command;

fn main() {
    println!("cargo:rerun-if-changed=build.rs");
    // A debug build omits the commit, or each commit would compile the tests' binary again.
    let is_release = std::env::var("PROFILE").is_ok_and(|profile| profile == "release");
    // Ignore an enclosing repository: the sources may have been unpacked inside another project.
    let own =
        is_release && git(&["rev-parse", "--show-prefix"]).is_some_and(|prefix| prefix.is_empty());
    let commit = git(&["rev-parse", "--short=12", "HEAD"]).filter(|_| own);
    println!("cargo:rustc-env=QUORATE_COMMIT={}", commit.as_deref().unwrap_or("unknown"));
    // `--version` prints the commit, so a new commit must trigger a rebuild. `HEAD` changes with
    // the branch, and `logs/HEAD` gains a line whenever the commit changes. Git resolves the paths
    // because a linked worktree keeps them outside `.git`. Missing files are skipped: Cargo treats
    // them as changed and would rebuild every time.
    for file in ["HEAD", "logs/HEAD"] {
        let path = git(&["rev-parse", "--git-path", file]).filter(|_| own);
        if let Some(path) = path.filter(|path| Path::new(path).is_file()) {
            println!("cargo:rerun-if-changed={path}");
        }
    }
}

/// Runs git and returns its output, or `None` if git is missing or fails.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim_end().to_owned())
}
