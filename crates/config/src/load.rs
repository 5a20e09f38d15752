//! The constructors of a [`Config`]: from a file, from text, or for a local cluster.

use crate::file::{read_bounded, unreadable};
use crate::{Config, Environment, read};
use quorate_base::error::{Error, Result};
use quorate_base::node::NODES_MAX;
use std::path::Path;

impl Config {
    /// Reads and validates a configuration file, with the overrides of this process's environment.
    /// The paths in the file are relative to its directory.
    pub fn load(path: &Path) -> Result<Config> {
        let bytes = read_bounded(path, "cluster.yaml")?;
        let text = String::from_utf8(bytes)
            .map_err(|_| unreadable(path, "the file is not valid UTF-8"))?;
        let directory = path.parent().unwrap_or(path).to_owned();
        let environment = Environment { directory, ..Environment::current() };
        let config = Config::parse_in(&path.display().to_string(), &text, &environment)?;
        // Store the absolute path, because that is the form that Redis reports.
        let file = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        Ok(Config { file: Some(file), ..config })
    }

    /// Parses and validates configuration text. `source` is the file name to use in error messages.
    pub fn parse(source: &str, text: &str) -> Result<Config> {
        Config::parse_in(source, text, &Environment::default())
    }

    /// Like [`Config::parse`], with the overrides and the memory of `environment`.
    pub fn parse_in(source: &str, text: &str, environment: &Environment) -> Result<Config> {
        read::config(text, environment, 1).map_err(|fault| Error::Config(fault.render(source)))
    }

    /// Returns a loopback cluster of nodes 1 to `nodes`, each with one worker thread.
    ///
    /// Node `i` uses port `base + i` for clients, `base + 100 + i` for peers, `base + 200 + i` for
    /// HTTP, `base + 300 + i` for Sentinel and `base + 400 + i` for cluster-mode clients. All
    /// tables have the default class.
    pub fn local(nodes: u16, base: u16) -> Result<Config> {
        Config::local_in(nodes, base, &Environment::default())
    }

    /// Like [`Config::local`], with the overrides of `environment`. The nodes share its memory.
    pub fn local_in(nodes: u16, base: u16, environment: &Environment) -> Result<Config> {
        if nodes == 0 || usize::from(nodes) > NODES_MAX {
            return Err(Error::Arguments(format!(
                "--nodes {nodes} is out of range; expected 1 to {NODES_MAX}"
            )));
        }
        let highest = u32::from(base) + 400 + u32::from(nodes);
        if highest > u32::from(u16::MAX) {
            return Err(Error::Arguments(format!(
                "--port {base} is too high: {nodes} nodes use ports up to {highest}; the maximum \
                 is {}",
                u16::MAX - 400 - nodes
            )));
        }
        let mut text = "cluster: local\nthreads: 1\nlog: { level: warn }\nnodes:\n".to_owned();
        for id in 1..=nodes {
            text += &format!("  - id: {id}\n    host: 127.0.0.1\n");
            for (name, offset) in [
                ("client", 0),
                ("peer", 100),
                ("http", 200),
                ("sentinel", 300),
                ("cluster_client", 400),
            ] {
                text += &format!("    {name}: {}\n", base + offset + id);
            }
        }
        read::config(&text, environment, nodes)
            .map_err(|fault| Error::Config(fault.render("the local cluster")))
    }
}
