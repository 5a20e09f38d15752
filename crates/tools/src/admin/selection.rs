//! The options that choose which keys of a Redis server or a backup are loaded, and into which
//! tables.

use clap::Args;
use quorate_base::ids::{TABLES, TableIndex, TableSet};
use quorate_store::glob;
use quorate_store::pages::PagedItem;

// The keys to load. This is not a doc comment, because clap would use it as the description of the
// subcommand.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct Selection {
    /// Only include keys that match this pattern, as in KEYS; may be repeated
    #[arg(long = "match", value_name = "PATTERN")]
    patterns: Vec<String>,
    /// Leave out keys that match this pattern; may be repeated
    #[arg(long, value_name = "PATTERN")]
    exclude: Vec<String>,
    /// Only include these databases of the source
    #[arg(long = "db", value_name = "N,N", value_delimiter = ',')]
    databases: Vec<u64>,
    /// Put the source's database FROM into table TO; other databases keep their numbers
    #[arg(long, value_name = "FROM:TO", value_delimiter = ',', value_parser = parse_mapping)]
    map_db: Vec<(u64, TableIndex)>,
    /// Skip and list the keys that cannot be stored, such as module values, instead of stopping
    #[arg(long)]
    pub(super) skip_unsupported: bool,
}

impl Selection {
    /// Selects whole tables.
    pub(super) fn of(tables: TableSet) -> Selection {
        Selection {
            databases: tables.iter().map(|table| table.index() as u64).collect(),
            ..Selection::default()
        }
    }

    /// Returns the table for a database of the source, or `None` if the database is not selected.
    ///
    /// # Errors
    /// Fails if the database is selected and has no table.
    pub(super) fn table(&self, db: u64) -> Result<Option<TableIndex>, String> {
        if !self.databases.is_empty() && !self.databases.contains(&db) {
            return Ok(None);
        }
        let mapped = self.map_db.iter().rfind(|(from, _)| *from == db).map(|(_, table)| *table);
        mapped.or_else(|| TableIndex::new(db.try_into().ok()?)).map(Some).ok_or_else(|| {
            format!("there is no table {db}: choose one with --map-db {db}:TO, or use --db")
        })
    }

    /// Returns whether every key is loaded into its own table.
    pub(super) fn is_everything(&self) -> bool {
        self.patterns.is_empty()
            && self.exclude.is_empty()
            && self.databases.is_empty()
            && self.map_db.is_empty()
    }

    /// Returns the tables of a backup that `--db` names, or `None` for all tables.
    ///
    /// # Errors
    /// Fails if a table does not exist, or if two would go to the same place.
    pub(super) fn named_tables(&self) -> Result<Option<TableSet>, String> {
        if let Some((from, _)) = self.map_db.iter().find(|(from, _)| !self.databases.contains(from))
        {
            return Err(format!(
                "--map-db moves table {from}, which --db does not name: the order is FROM:TO"
            ));
        }
        let (mut named, mut targets) = (TableSet::default(), TableSet::default());
        for &db in &self.databases {
            named.insert(
                db.try_into()
                    .ok()
                    .and_then(TableIndex::new)
                    .ok_or_else(|| format!("there is no table {db}"))?,
            );
            self.table(db)?.into_iter().for_each(|table| targets.insert(table));
        }
        if targets.iter().count() < named.iter().count() {
            return Err("--map-db puts two tables into one: give each its own".into());
        }
        Ok((!named.is_empty()).then_some(named))
    }

    /// Returns a backup's item with its new table, if it is selected.
    pub(super) fn apply<'a>(&self, item: PagedItem<'a>) -> Option<PagedItem<'a>> {
        let table = self.table(item.table.index() as u64).ok()??;
        self.matches(item.key).then_some(PagedItem { table, ..item })
    }

    /// Returns whether the patterns select `key`.
    pub(super) fn matches(&self, key: &[u8]) -> bool {
        let matches = |pattern: &String| glob::matches(pattern.as_bytes(), key, false);
        (self.patterns.is_empty() || self.patterns.iter().any(matches))
            && !self.exclude.iter().any(matches)
    }
}

fn parse_mapping(text: &str) -> Result<(u64, TableIndex), String> {
    let parse =
        |(from, to): (&str, &str)| Some((from.parse().ok()?, TableIndex::new(to.parse().ok()?)?));
    let mapping = text.split_once(':').and_then(parse);
    mapping.ok_or_else(|| format!("expected a database and a table below {TABLES}, such as 20:1"))
}
