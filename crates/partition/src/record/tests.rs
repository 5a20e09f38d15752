use super::*;
use quorate_base::ids::Age;
use quorate_batch::{Batch, Layout, OpCode, OpHead};
use quorate_store::tables::Access;
use quorate_txn::prepared_part::PrepareHead;
use quorate_txn::protocol::{LockKey, TxnPart};

fn head(code: u16) -> OpHead {
    let table = TableIndex::new(3).unwrap();
    OpHead { code: OpCode(code), partition: PartitionId(7), table, resp3: true, hash: code.into() }
}

fn batch() -> Batch {
    let mut batch = Batch::new();
    batch.push(head(1), [b"key".as_slice(), b"", b"value"]);
    batch.push(head(2), []);
    batch.push(head(3), [b"x".as_slice()]);
    batch
}

fn txn(sequence: u64) -> TxnId {
    TxnId { node: NodeId(2), incarnation: Incarnation(9), sequence, attempt: 3 }
}

/// Builds a prepare, with its lock requests.
fn prepare() -> (Prepare, Vec<LockRequest>) {
    let key = LockKey::Key(TableIndex::default(), b"key".to_vec());
    let prepare = Prepare {
        txn: txn(4),
        age: Age { time: 1, node: NodeId(2), tie: 3 },
        primary: PartitionId(1),
        primary_incarnation: Incarnation(5),
        participants: [PartitionId(1), PartitionId(7)].into_iter().collect(),
        voters: 2,
        checked: None,
        synced: false,
        term: None,
        part: TxnPart::from(batch()),
        done_below: 2,
        is_direct: false,
        is_move: false,
    };
    let whole = LockRequest { key: LockKey::Whole, access: Access::Read };
    (prepare, vec![LockRequest { key, access: Access::Write }, whole])
}

/// Builds an entry with a mix of section kinds, starting and ending with single operations.
fn sample(writer: &mut EntryWriter) -> Bytes {
    let batch = batch();
    batch.iter().for_each(|op| writer.run(&op));
    writer.expire(TableIndex::default(), b"old");
    let (prepare, lock_requests) = prepare();
    writer.prepare(&prepare, &lock_requests);
    writer.decide(txn(1), Decision::Abort);
    writer.decide(txn(2), Decision::Commit);
    writer.applied(&[txn(3), txn(5)], PartitionId(6));
    writer.new_incarnation(NodeId(3), Incarnation(8));
    writer.run(&batch.op(1));
    writer.take(Millis(77))
}

/// Decodes an entry into one line per mutation. Fails if the entry is corrupt.
fn decoded(entry: &[u8]) -> Result<Vec<String>, DamagedAt> {
    let mut entry = Entry::read(entry)?;
    let mut layout = Layout::default();
    let mut decoded = vec![format!("at {}", entry.timestamp().0)];
    while let Some(section) = entry.next_section()? {
        let runs = match section {
            Section::Runs(runs) => runs,
            Section::Part(part) => {
                let participants: Vec<PartitionId> = part.participants().collect();
                let lock_requests: Vec<LockRequest> =
                    part.locks.iter().map(LockRequest::from).collect();
                decoded.push(format!("{:?} {participants:?} {lock_requests:?}", part.head));
                assert_eq!(
                    EncodedOps::read(part.ops_bytes, 0).map(|ops| ops.len()),
                    Some(part.ops.len())
                );
                part.ops
            }
            section => {
                decoded.push(format!("{section:?}"));
                continue;
            }
        };
        let ops = runs.decode(&mut layout)?;
        assert_eq!(ops.len(), runs.len());
        for op in (0..ops.len()).map(|index| ops.op(index)) {
            let args: Vec<_> = op.args.iter().map(|arg| arg.escape_ascii().to_string()).collect();
            decoded.push(format!("{:?} {args:?}", op.head));
        }
    }
    Ok(decoded)
}

#[test]
fn entry_round_trips_mutations_in_order() {
    let mut writer = EntryWriter::new();
    assert!(writer.is_empty());
    let entry = sample(&mut writer);
    let sections = decoded(&entry).unwrap();
    let (one, its_locks) = prepare();
    let ops: Vec<String> = batch()
        .iter()
        .map(|op| {
            let args: Vec<_> = op.args.iter().map(|arg| arg.escape_ascii().to_string()).collect();
            format!("{:?} {args:?}", op.head)
        })
        .collect();
    let expected = [
        "at 77".to_string(),
        ops[0].clone(),
        ops[1].clone(),
        ops[2].clone(),
        format!("{:?}", Section::Expire(TableIndex::default(), b"old")),
        format!("{:?} {:?} {its_locks:?}", PrepareHead::from(&one), one.participants),
        ops[0].clone(),
        ops[1].clone(),
        ops[2].clone(),
        format!("{:?}", Section::Decide(txn(1), Decision::Abort)),
        format!("{:?}", Section::Decide(txn(2), Decision::Commit)),
        format!("{:?}", Section::Applied(vec![txn(3), txn(5)], PartitionId(6))),
        format!("{:?}", Section::Began(NodeId(3), Incarnation(8))),
        ops[1].clone(),
    ];
    assert_eq!(sections, expected);
}

#[test]
fn writer_resets_and_reports_its_size() {
    let mut writer = EntryWriter::new();
    let first = sample(&mut writer);
    assert!(writer.is_empty());
    assert_eq!(decoded(&writer.take(Millis(5))).unwrap(), ["at 5"]);
    assert_eq!(sample(&mut writer), first);
    let batch = batch();
    for count in 1..=3 {
        writer.run(&batch.op(count - 1));
        assert_eq!(writer.mutations(), count);
    }
    writer.decide(txn(1), Decision::Abort);
    writer.run(&batch.op(0));
    let bytes = writer.bytes();
    assert_eq!((writer.mutations(), bytes), (5, writer.take(Millis(1)).len()));
}

#[test]
fn operations_of_several_batches_are_one_section() {
    let mut writer = EntryWriter::new();
    let batch = batch();
    for index in [2, 0, 1, 0] {
        writer.run(&batch.op(index));
    }
    let entry = writer.take(Millis(1));
    let mut entry = Entry::read(&entry).unwrap();
    let Some(Section::Runs(runs)) = entry.next_section().unwrap() else { unreachable!() };
    let mut layout = Layout::default();
    let ops = runs.decode(&mut layout).unwrap();
    for (at, index) in [2, 0, 1, 0].into_iter().enumerate() {
        let (one, other) = (ops.op(at), batch.op(index));
        assert_eq!(one.head, other.head);
        assert!(one.args.iter().eq(other.args.iter()));
    }
    assert!(entry.next_section().unwrap().is_none());
}

#[test]
fn damaged_entries_are_refused_or_safe_to_read() {
    let whole = sample(&mut EntryWriter::new());
    let mut refused = 0;
    for at in 0..whole.len() {
        for flip in [0x01, 0x80, 0xff] {
            let mut damaged = whole.to_vec();
            damaged[at] ^= flip;
            if let Err(error) = decoded(&damaged) {
                assert!(error.at <= whole.len() as u64, "{error}, flipped at {at}");
                refused += 1;
            }
        }
    }
    assert!(refused > whole.len() / 2, "most bytes are arguments or ids, but the rest is checked");
    let boundaries: Vec<usize> =
        (0..=whole.len()).filter(|len| decoded(&whole[..*len]).is_ok()).collect();
    assert_eq!(boundaries.len(), 9, "an entry may end after its prefix and each section");
    assert_eq!(decoded(b"").unwrap_err().to_string(), "damaged at byte 0: truncated entry");
}

#[test]
fn entry_carries_its_sync_flag() {
    let mut writer = EntryWriter::new();
    let plain = sample(&mut writer);
    writer.sync();
    let synced = sample(&mut writer);
    let next = sample(&mut writer);
    assert_eq!([&plain, &synced, &next].map(|entry| must_sync(entry)), [false, true, false]);
    assert!(!must_sync(b""));
    assert_eq!(decoded(&synced), decoded(&plain));
    assert_eq!(plain, next);
}
