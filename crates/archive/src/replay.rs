//! Rebuilds the keys of a [`Moment`], a restore point in the archive, without a cluster.
//!
//! The archive's log segments mix the entries of all partitions, so the entries are first sorted
//! into a temporary file. Each partition is then replayed by the code that its replicas run, and
//! saved in that file as an [image](quorate_store::image). Memory thus holds one partition at a
//! time, plus the keys of split or merged partitions whose successors are not rebuilt yet.

use crate::archive::{Archive, segment_name};
use crate::error::{ArchiveError, Result};
use crate::history::Moment;
use crate::landmarks::EntryPrefix;
use crate::manifest::{Base, Blob, Catalog, Chain, Metadata};
use crate::spool::{Extent, Spool};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use quorate_acl::users::Users;
use quorate_base::ids::{Millis, PartitionId, ReplicaId, TableIndex, TableSet};
use quorate_base::rules::{Rule, enabled};
use quorate_commands::Redis;
use quorate_commands::audit::AuditClass;
use quorate_commands::catalog::{CatalogQuery, CatalogRecord, CatalogReply};
use quorate_partition::replica::{ApplyResults, Inheritance, Replica};
use quorate_partition::snapshot::Restorer;
use quorate_partition::tail::{LogPosition, LogRun};
use quorate_store::tables::KeyHasher;
use std::collections::BTreeMap;

/// The number of objects that are downloaded at once.
pub(crate) const READ_AHEAD: usize = 16;

/// The keys of one partition.
#[derive(Debug)]
pub struct Image {
    /// The partition.
    pub partition: PartitionId,
    /// The number of keys.
    pub keys: u64,
    /// The time by which to judge which keys had expired.
    pub time: Millis,
    parts: Parts,
}

#[derive(Debug)]
enum Parts {
    Stored(Blob),
    Temporary(Vec<Extent>),
}

/// Entries in the temporary file, with their segment and the position before them.
type SavedRun = (u64, LogPosition, Extent);

/// The rebuilt state of a moment.
#[derive(Debug, Default)]
pub struct Contents {
    /// The keys. Each replica of an eventual partition has its own image.
    pub images: Vec<Image>,
    /// The users, functions and settings.
    pub metadata: Metadata,
    /// The audit records, one per line. A backup has none.
    pub audit: Vec<u8>,
    spool: Spool,
}

impl Contents {
    /// Downloads and replays a moment. `progress` receives the number of objects read, and the
    /// total.
    ///
    /// # Errors
    /// Fails if the store or the temporary directory does, or if an object is missing or damaged.
    pub async fn rebuild(
        archive: &Archive,
        moment: &Moment,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Contents> {
        let (manifest, mut contents) = (&moment.manifest, Contents::default());
        let (chains, last) = (&manifest.chains.0, manifest.mark.sequence);
        let (first, name) =
            (manifest.chains.first_segment().unwrap_or(last).min(last), segment_name(last));
        let total = chains
            .values()
            .filter_map(Chain::blob)
            .fold((last - first).saturating_add(1), |sum, blob| {
                sum.saturating_add(blob.parts.into())
            });
        let mut done = 0;
        let mut advance = || {
            done += 1;
            progress(done, total)
        };

        let mut logs = BTreeMap::<PartitionId, Vec<SavedRun>>::new();
        let mut segments = stream::iter(first..=last)
            .map(|sequence| archive.segment(sequence))
            .buffered(READ_AHEAD);
        while let Some(segment) = segments.try_next().await? {
            let sequence = segment.manifest.mark.sequence;
            for (id, run) in segment.runs {
                if chains
                    .get(&id)
                    .and_then(|chain| chain.since)
                    .is_some_and(|since| since.sequence <= sequence)
                {
                    logs.entry(id).or_default().push((
                        sequence,
                        run.start,
                        contents.spool.save(&archive.codec, &run.bytes)?,
                    ));
                }
            }
            advance();
        }

        let (hasher, mut inheritances) =
            (KeyHasher::new(manifest.hash_seed), Vec::<Inheritance>::new());
        let damaged =
            |id, problem| ArchiveError::damaged(&name, format!("partition {id} {problem}"));
        for (&id, chain) in chains {
            let (mut replica, index) = match &chain.base {
                Base::Missing => return Err(damaged(id, "has no snapshot")),
                Base::Image(blob, keys) => {
                    contents.images.push(Image {
                        partition: id,
                        keys: *keys,
                        time: chain.end.position.timestamp,
                        parts: Parts::Stored(blob.clone()),
                    });
                    continue;
                }
                Base::Snapshot(blob, index) => {
                    (load_snapshot(archive, (id, hasher), blob, &mut advance).await?, *index)
                }
                Base::Parents(parents) if parents.is_empty() => (Replica::new(id, hasher), 0),
                Base::Parents(_) => {
                    let parts: Vec<_> =
                        inheritances.extract_if(.., |part| part.child == id).collect();
                    if !Inheritance::is_complete(&parts, chain.slots) {
                        return Err(damaged(id, "lacks the keys of a parent"));
                    }
                    (Replica::inherit(id, hasher, parts), 0)
                }
            };
            let prefix = moment.prefix.filter(|_| moment.partitions.contains(&id));
            if contents.replay(
                archive,
                &mut replica,
                (index, chain, prefix),
                logs.remove(&id).unwrap_or_default(),
            )? != (chain.end.position.index, chain.end.position.timestamp)
            {
                return Err(damaged(id, "does not reach its recorded state"));
            }
            if matches!(manifest.catalog, Catalog::Partition(catalog) if catalog == id) {
                contents.metadata = read_catalog(&mut replica);
                let records = |class| query(&mut replica, CatalogQuery::Audit(class, u64::MAX));
                let classes = AuditClass::ALL.into_iter().filter_map(records);
                contents.audit = Vec::from_iter(classes).join(&b'\n');
            }
            if moment.partitions.contains(&id) {
                contents.save_image(archive, (id, &mut replica), moment)?;
            } else if replica.has_sealed_keys() {
                let children = chains.iter().filter(|(_, child)| child.parents().contains(&id));
                let mut shares: Vec<_> = children
                    .filter_map(|(child, next)| {
                        Some((*child, next.slots.intersection(chain.slots)?))
                    })
                    .collect();
                shares.sort_by_key(|(_, slots)| *slots);
                inheritances.extend(replica.give_up_keys(&shares, None));
            }
        }
        if let Catalog::Copied(metadata) = &manifest.catalog {
            contents.metadata = metadata.clone();
        }
        Ok(contents)
    }

    /// Returns a part of an image, or `None` after the last one.
    ///
    /// # Errors
    /// As for [`Contents::rebuild`].
    pub async fn part(
        &self,
        archive: &Archive,
        image: &Image,
        number: u32,
    ) -> Result<Option<Vec<u8>>> {
        match &image.parts {
            Parts::Stored(blob) if number < blob.parts => {
                archive.read(&blob.part(number)).await.map(Some)
            }
            Parts::Stored(_) => Ok(None),
            Parts::Temporary(parts) => parts
                .get(number as usize)
                .map(|extent| self.spool.load(&archive.codec, *extent))
                .transpose(),
        }
    }

    /// Takes a replica from the entry `index` towards the end of its chain. Returns the index and
    /// the time that it reaches.
    fn replay(
        &self,
        archive: &Archive,
        replica: &mut Replica<Redis>,
        (mut index, chain, prefix): (u64, &Chain, Option<EntryPrefix>),
        log: Vec<SavedRun>,
    ) -> Result<(u64, Millis)> {
        if let Some((group, rules)) = chain.end.eventual {
            // The log names the id under which each write was made.
            replica.begin_eventual((ReplicaId(0), group), rules);
        }
        let mut results = ApplyResults::default();
        for (sequence, start, extent) in log {
            let (run, mut before) =
                (LogRun { start, bytes: self.spool.load(&archive.codec, extent)? }, start);
            let damaged = |problem: String| ArchiveError::damaged(&segment_name(sequence), problem);
            for (position, data) in run.iter() {
                let before = std::mem::replace(&mut before, position);
                if position.index <= index
                    || position.index > chain.end.position.index && prefix.is_none()
                {
                    continue;
                }
                if before.index != index
                    || index > 0 && before.timestamp != replica.last_timestamp()
                {
                    return Err(damaged(format!(
                        "entry {} does not follow entry {index}",
                        position.index
                    )));
                }
                if let Some(prefix) = prefix.filter(|_| index == chain.end.position.index) {
                    prefix
                        .apply(replica, data)
                        .ok_or_else(|| damaged("a landmark is outside its entry".into()))?;
                    return Ok((index, before.timestamp));
                }
                if !data.is_empty() {
                    replica
                        .apply_entry(data, false, &mut results)
                        .map_err(|problem| damaged(problem.to_string()))?;
                }
                index = position.index;
            }
            while replica.tables_mut().free_some() {}
        }
        chain.end.committed.iter().for_each(|txn| replica.apply_early(*txn));
        if enabled(Rule::ArchiveFinishesStagedWrites) {
            replica.finish_staged();
        }
        Ok((index, replica.last_timestamp()))
    }

    fn save_image(
        &mut self,
        archive: &Archive,
        (partition, replica): (PartitionId, &mut Replica<Redis>),
        moment: &Moment,
    ) -> Result<()> {
        let own = moment.manifest.chains.0[&partition].tables;
        let skipped: TableSet = TableIndex::all()
            .filter(|table| !moment.tables.contains(*table) || !own.contains(*table))
            .collect();
        let (timestamp, tables) = (replica.last_timestamp(), replica.tables_mut());
        let begun = tables.begin_backup(0, skipped).ok_or_else(|| {
            ArchiveError::damaged(
                &segment_name(moment.manifest.mark.sequence),
                "its log starts a backup",
            )
        })?;
        let (mut parts, mut offset) = (Vec::new(), 0);
        while let Some(piece @ [_, ..]) =
            tables.backups.piece(&mut tables.keyspace, begun.token, offset)
        {
            offset += piece.len() as u64;
            parts.push(self.spool.save(&archive.codec, piece)?);
        }
        self.images.push(Image {
            partition,
            keys: begun.items,
            time: tables.expiry.time(timestamp),
            parts: Parts::Temporary(parts),
        });
        Ok(())
    }
}

/// Returns the content of the catalog's reply, unless it is empty.
pub(crate) fn query(replica: &mut Replica<Redis>, query: CatalogQuery<'_>) -> Option<Vec<u8>> {
    let mut reply = Vec::new();
    replica.run(&query.batch(PartitionId(0)).op(0), replica.last_timestamp(), &mut reply);
    CatalogReply::read(&reply)?.content.filter(|content| !content.is_empty())
}

fn read_catalog(replica: &mut Replica<Redis>) -> Metadata {
    let users = query(replica, CatalogQuery::Get(CatalogRecord::Users, 0))
        .and_then(|text| Users::parse(&text))
        .unwrap_or_default();
    Metadata {
        functions: query(replica, CatalogQuery::Get(CatalogRecord::Libraries, 0)),
        settings: users.overrides().clone(),
        users: Some(users.acl_file()),
    }
}

async fn load_snapshot(
    archive: &Archive,
    (id, hasher): (PartitionId, KeyHasher),
    blob: &Blob,
    advance: &mut dyn FnMut(),
) -> Result<Replica<Redis>> {
    let mut restorer = Restorer::new(id, hasher, blob.bytes);
    for first in (0..blob.parts).step_by(READ_AHEAD) {
        let names: Vec<_> =
            (first..blob.parts).take(READ_AHEAD).map(|part| blob.part(part)).collect();
        for (name, part) in
            names.iter().zip(try_join_all(names.iter().map(|name| archive.read(name))).await?)
        {
            restorer.push(&part).map_err(|problem| ArchiveError::damaged(name, problem))?;
            advance();
        }
    }
    restorer.finish().map_err(|problem| ArchiveError::damaged(&blob.directory, problem))
}
