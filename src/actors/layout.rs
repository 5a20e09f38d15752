//! The replicas of each table, in the form that the health assessment needs.

use quorate_base::ids::PartitionId;
use quorate_base::schema::Stage;
use quorate_cluster::placement::Placement;
use quorate_config::{Config, Durability, TableMode};
use quorate_console::layout::{ReplicaPlace, ReplicationKind, TableLayout};

/// Returns the layout of all tables. Tables with the same class and quorums share an entry.
pub(super) fn layout(config: &Config, placement: &Placement) -> Vec<TableLayout> {
    let mut layouts: Vec<(usize, TableLayout)> = Vec::new();
    for table in config.tables() {
        let class = config.class_of_table(table.index);
        let kind = match table.class.mode {
            TableMode::Strong => ReplicationKind::Strong,
            TableMode::LeaderOnly => ReplicationKind::Failover,
            TableMode::Eventual { .. } => {
                ReplicationKind::Eventual { read: table.read, write: table.write }
            }
        };
        match layouts.iter_mut().find(|(other, layout)| (*other, layout.kind) == (class, kind)) {
            Some((_, layout)) => layout.tables.push(table.index.into()),
            None => {
                // A sealed partition still needs its quorum, for the catalog or for earlier
                // transactions.
                let sealed = config
                    .schema()
                    .extents()
                    .filter(|(_, one)| (one.range, one.stage) == (class, Stage::Sealed));
                let ids = config.schema().ids_of(class).chain(sealed.map(|(id, _)| id));
                let layout = TableLayout {
                    tables: vec![table.index.into()],
                    kind,
                    is_on_disk: table.class.of_keys().durability != Durability::None,
                    replicas: table.class.replicas,
                    ranges: ids.map(|id| replicas(config, placement, id)).collect(),
                };
                layouts.push((class, layout));
            }
        }
    }
    layouts.into_iter().map(|(_, layout)| layout).collect()
}

/// Returns all replicas of a partition's keys.
fn replicas(config: &Config, placement: &Placement, id: PartitionId) -> Vec<ReplicaPlace> {
    let places = std::iter::once(id).chain(config.peer_partitions(id)).flat_map(|id| {
        let nodes = placement.replicas(id).iter();
        nodes.map(move |node| ReplicaPlace { partition: id.0, node: node.0 })
    });
    places.collect()
}
