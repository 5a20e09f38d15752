//! The definitions of one table's indexes, and the commands that change them.
//!
//! Every partition of the table stores the same encoded [`IndexCatalog`]. A definition is kept as the arguments of its
//! `FT.CREATE`, so the stored format does not change when an option is added.

use crate::arguments::{Arguments, unknown};
use crate::error::{SearchError, SearchResult};
use crate::schema::IndexSchema;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// The most indexes of a table. Every write of the table is compared with their prefixes.
const INDEXES_MAX: usize = 1_000;

/// The largest encoded catalog, in bytes.
const CATALOG_BYTES_MAX: usize = 1 << 20;

/// The error for a command that names no index.
pub const UNKNOWN_INDEX: &str = "Unknown index name";

/// The error of `FT.CREATE` for a name that is taken.
pub const INDEX_EXISTS: &str = "Index already exists";

/// The error of `FT.ALIASDEL` for a name that is no alias.
const UNKNOWN_ALIAS: &str = "Alias does not exist";

/// Returns whether an error means that an index already exists, or that an index or an alias is already gone.
pub fn is_already_done(error: &[u8]) -> bool {
    [INDEX_EXISTS, UNKNOWN_INDEX, UNKNOWN_ALIAS].iter().any(|text| text.as_bytes() == error)
}

/// Returns the key prefixes of the index that `FT.CREATE` with these arguments would create. Invalid arguments have none.
pub fn created_prefixes(args: &[&[u8]]) -> Vec<Vec<u8>> {
    let schema = (!is_too_long(args)).then(|| IndexSchema::parse(args).ok()).flatten();
    schema.map_or(Vec::new(), |schema| schema.prefixes)
}

fn is_too_long(args: &[&[u8]]) -> bool {
    args.iter().map(|arg| arg.len() + 1).sum::<usize>() > CATALOG_BYTES_MAX
}

/// The indexes of one table, in the order of their creation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexCatalog {
    /// The definitions.
    pub indexes: Vec<Definition>,
}

/// The stored form of one index.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Definition {
    /// The arguments of `FT.CREATE`, from the name on, and the fields that `FT.ALTER` has added.
    pub arguments: Vec<ByteBuf>,
    /// The index's other names.
    pub aliases: Vec<ByteBuf>,
}

/// A command that changes a catalog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CatalogChange {
    /// `FT.CREATE`.
    Create,
    /// `FT.ALTER`.
    Alter,
    /// `FT.DROPINDEX`.
    Drop,
    /// `FT.ALIASADD`.
    AddAlias,
    /// `FT.ALIASUPDATE`.
    UpdateAlias,
    /// `FT.ALIASDEL`.
    DeleteAlias,
}

impl Definition {
    /// Returns the index's name.
    pub fn name(&self) -> &[u8] {
        self.arguments.first().map_or(&[], |name| name)
    }

    /// Returns whether the index has this name or alias.
    pub fn is_named(&self, name: &[u8]) -> bool {
        self.name() == name || self.aliases.iter().any(|alias| alias[..] == *name)
    }

    /// Parses the definition.
    ///
    /// # Errors
    /// Fails if a later version has stored options that this one lacks.
    pub fn schema(&self) -> SearchResult<IndexSchema> {
        IndexSchema::parse(&Vec::from_iter(self.arguments.iter().map(|argument| &argument[..])))
    }
}

impl IndexCatalog {
    /// Decodes a stored catalog. No bytes are the empty catalog.
    ///
    /// # Errors
    /// Fails if the bytes are invalid.
    pub fn decode(bytes: &[u8]) -> SearchResult<IndexCatalog> {
        match bytes {
            [] => Ok(IndexCatalog::default()),
            _ => {
                rmp_serde::from_slice(bytes).or(Err("ERR the index definitions are damaged".into()))
            }
        }
    }

    /// Returns the indexes that all of these stored catalogs have. A partition that is not durable loses its
    /// definitions with its keys, and an index is unusable until it has been created there again.
    ///
    /// # Errors
    /// Fails if some bytes are invalid.
    pub fn common(stored: &[&[u8]]) -> SearchResult<IndexCatalog> {
        let Some((first, others)) = stored.split_first() else {
            return Ok(IndexCatalog::default());
        };
        let mut common = IndexCatalog::decode(first)?;
        for other in others.iter().filter(|other| *other != first) {
            let other = IndexCatalog::decode(other)?;
            common.indexes.retain(|index| other.find(index.name()).is_some());
        }
        Ok(common)
    }

    /// Returns the stored form.
    pub fn encode(&self) -> Vec<u8> {
        if self.indexes.is_empty() { Vec::new() } else { crate::row::encode(self) }
    }

    /// Returns the index with this name or alias.
    pub fn find(&self, name: &[u8]) -> Option<&Definition> {
        self.position(name).map(|at| &self.indexes[at])
    }

    /// Applies a command with these arguments, and returns the new stored form. For `FT.DROPINDEX name DD`, also
    /// returns the definition whose documents the caller must delete.
    ///
    /// # Errors
    /// Fails with the command's error reply.
    pub fn change(
        mut self,
        change: CatalogChange,
        args: &[&[u8]],
    ) -> SearchResult<(Vec<u8>, Option<Definition>)> {
        let too_large = || {
            SearchError::from(format!(
                "ERR a table has at most {INDEXES_MAX} indexes, with {} KiB of definitions: drop unused indexes",
                CATALOG_BYTES_MAX >> 10
            ))
        };
        if is_too_long(args) {
            return Err(too_large());
        }
        let (rest, mut emptied) = (&mut Arguments(args), None);
        let name = rest.value("the name")?;
        match change {
            CatalogChange::Create if self.position(name).is_some() => {
                return Err(INDEX_EXISTS.into());
            }
            CatalogChange::Create => {
                IndexSchema::parse(args)?;
                let arguments = args.iter().map(|arg| ByteBuf::from(*arg)).collect();
                self.indexes.push(Definition { arguments, aliases: Vec::new() });
            }
            CatalogChange::Alter => self.alter(name, rest)?,
            CatalogChange::Drop => {
                let dropped = self.indexes.remove(self.position(name).ok_or(UNKNOWN_INDEX)?);
                emptied = rest.accept("DD").then_some(dropped);
            }
            CatalogChange::AddAlias => self.add_alias(name, rest.value("the index")?)?,
            CatalogChange::UpdateAlias => {
                self.remove_alias(name);
                self.add_alias(name, rest.value("the index")?)?;
            }
            CatalogChange::DeleteAlias if self.remove_alias(name) => {}
            CatalogChange::DeleteAlias => return Err(UNKNOWN_ALIAS.into()),
        }
        // Clients send an empty argument in place of `DD`.
        if change == CatalogChange::Drop
            && let Some(option) = rest.option().filter(|option| !option.is_empty())
        {
            return Err(unknown(&option));
        }
        let encoded = self.encode();
        if self.indexes.len() > INDEXES_MAX || encoded.len() > CATALOG_BYTES_MAX {
            return Err(too_large());
        }
        Ok((encoded, emptied))
    }

    fn position(&self, name: &[u8]) -> Option<usize> {
        self.indexes.iter().position(|index| index.is_named(name))
    }

    fn alter(&mut self, name: &[u8], args: &mut Arguments<'_, '_>) -> SearchResult {
        let at = self.position(name).ok_or(UNKNOWN_INDEX)?;
        args.accept("SKIPINITIALSCAN");
        if !args.accept("SCHEMA") || !args.accept("ADD") || args.is_empty() {
            return Err("ALTER must be followed by SCHEMA ADD and a field".into());
        }
        let index = &mut self.indexes[at];
        let fields = index.schema()?.fields.len();
        index.arguments.extend(args.0.iter().map(|arg| ByteBuf::from(*arg)));
        if index.schema()?.fields.len() == fields {
            return Err("ALTER must be followed by SCHEMA ADD and a field".into());
        }
        Ok(())
    }

    fn add_alias(&mut self, alias: &[u8], name: &[u8]) -> SearchResult {
        let at = self.indexes.iter().position(|index| index.name() == name);
        let at = at.ok_or("Unknown index name (or name is an alias itself)")?;
        if self.position(alias).is_some() {
            return Err("Alias already exists".into());
        }
        self.indexes[at].aliases.push(ByteBuf::from(alias));
        Ok(())
    }

    /// Removes an alias, and returns whether it existed.
    fn remove_alias(&mut self, alias: &[u8]) -> bool {
        self.indexes
            .iter_mut()
            .any(|index| index.aliases.extract_if(.., |own| own[..] == *alias).count() > 0)
    }
}
