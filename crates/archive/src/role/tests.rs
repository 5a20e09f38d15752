use super::*;
use crate::manifest::Replacement;
use quorate_base::archive::ClusterRole;

const OWN: Identity = Identity { id: 1, hash_seed: 5 };

fn state(role: ClusterRole, archive: Option<u64>) -> RoleState {
    RoleState { role, epoch: 3, archive, ..RoleState::default() }
}

fn opened(remains: Option<Remainder>) -> Outcome {
    Outcome::Opened { promotion: Promotion::default(), archive: None, remains }
}

/// Returns a location with the archive 7, which the cluster `writer` writes.
fn location(writer: u64) -> Found {
    let head = Some(Manifest::first("shop", OWN.hash_seed, writer));
    Found { id: Some(7), creator: Some(writer), head, is_established: true }
}

#[test]
fn switchover_and_back_keeps_the_archive() {
    let mut now = state(Primary, Some(7));
    let mut duties = Vec::new();
    for (command, outcome) in
        [(Command::Demote, Outcome::Demoted(None)), (Command::Promote, opened(None))]
    {
        now = request(now, command).unwrap();
        assert_eq!(request(now, command), Ok(now), "a repeated command changes nothing");
        duties.push(duty(now));
        now = after(now, outcome);
        duties.push(duty(now));
    }
    assert_eq!(duties, [Duty::Demote, Duty::Follow, Duty::Promote, Duty::Archive]);
    assert_eq!((now.epoch, now.archive), (7, Some(7)));
}

/// Tries every command in every state.
#[test]
fn only_an_explicit_command_forgets_the_archive_or_leaves_a_fence() {
    use Command::*;
    let roles = [Primary, Migrating, Demoting, Resuming, Fenced, Standby, Promoting, Restoring];
    let commands =
        [Promote, ForcePromotion, Demote, ForceDemotion, NewArchive, Restart, Restored, Migrate];
    for (role, is_forced) in roles.into_iter().flat_map(|role| [(role, false), (role, true)]) {
        let before = RoleState { is_forced, ..state(role, Some(7)) };
        for command in commands {
            let Ok(next) = request(before, command) else { continue };
            let case = format!("{command:?} leads from {before:?} to {next:?}");
            assert!(next == before || next.epoch == before.epoch + 1, "{case}");
            assert_eq!(next.archive.is_none(), matches!(command, NewArchive | ForceDemotion));
            let is_explicit = matches!(command, ForcePromotion | ForceDemotion);
            assert!(role != Fenced || next.role == Fenced || is_explicit, "{case}");
            // The partitions of any other role may be closed, and only a duty opens them.
            let is_open = matches!(role, Primary | Migrating | Restoring);
            assert!(is_open || !next.role.is_primary(), "{case}");
        }
    }
}

#[test]
fn no_command_lets_a_new_standby_skip_its_initialisation() {
    let new = RoleState { epoch: 0, ..state(Standby, None) };
    for command in [Command::Promote, Command::ForcePromotion, Command::Restart] {
        assert!(request(new, command).is_err(), "{command:?}");
        assert!(request(after(new, Outcome::Initialized), command).is_ok(), "{command:?}");
    }
}

#[test]
fn forced_promotion_takes_over_later_unless_a_later_one_has() {
    let promotion = Promotion { promoted_at: Millis(20), ..Promotion::default() };
    let forced = request(state(Standby, Some(7)), Command::ForcePromotion).unwrap();
    let remains = Some(Remainder::TakeOver);
    let late = after(forced, Outcome::Opened { promotion, archive: None, remains });
    assert_eq!((late.role, duty(late)), (Primary, Duty::TakeOver));
    assert!(request(late, Command::Demote).is_err());
    let writer = |ms| ArchiveWriter { promoted_at: Millis(ms), ..ArchiveWriter::default() };
    assert_eq!([10, 30].map(|ms| may_replace(late, OWN, &writer(ms))), [true, false]);
    assert_eq!(duty(request(late, Command::NewArchive).unwrap()), Duty::TakeOver);
    assert_eq!(duty(after(late, Outcome::Found(7))), Duty::Archive);
}

#[test]
fn primary_deposes_only_an_earlier_writer_that_has_missed_its_promotion() {
    let promotion = Some(Promotion { promoted_at: Millis(20), ..Promotion::default() });
    let primary = RoleState { promotion, ..state(Primary, Some(7)) };
    let replacement = Replacement { sequence: 4, final_cut: None, final_epoch: None };
    for (ms, replaced, stays) in [(10, 3, true), (30, 3, false), (10, OWN.id, false)] {
        let mut head = location(2).head.unwrap();
        (head.writer.promoted_at, head.writer.former) =
            (Millis(ms), [(replaced, replacement)].into());
        assert_eq!(may_replace(primary, OWN, &head.writer), stays);
        assert_eq!(is_outdated(primary, OWN, &head), !stays);
        assert!(is_outdated(state(Primary, None), OWN, &head));
    }
    assert!(!is_outdated(state(Primary, None), OWN, &location(2).head.unwrap()));
}

#[test]
fn demoted_cluster_discards_its_data_only_after_a_lossless_promotion_from_its_final_cut() {
    let cut = |sequence, ms| Some((sequence, Millis(ms)));
    let demoted = after(state(Demoting, Some(7)), Outcome::Demoted(cut(9, 50)));
    let discards = |state, final_cut| {
        let former = [(1, Replacement { sequence: 30, final_cut, final_epoch: None })].into();
        may_discard_data(state, 1, &ArchiveWriter { former, ..ArchiveWriter::default() })
    };
    let cases = [cut(9, 50), cut(9, 40), cut(29, 40), cut(4, 40), None];
    assert_eq!(cases.map(|case| discards(demoted, case)), [true, false, false, false, false]);
    assert!(!discards(state(Standby, Some(7)), None));
    assert!(!may_discard_data(demoted, 1, &ArchiveWriter::default()));
    assert!(discards(request(demoted, Command::ForceDemotion).unwrap(), None));
}

#[test]
fn only_the_demotion_that_stored_a_final_cut_ends_with_it() {
    let final_cut = Some((9, Millis(50)));
    let inherited = |role, final_epoch| {
        let former = [(OWN.id, Replacement { sequence: 10, final_cut, final_epoch })].into();
        inherited_cut(state(role, Some(7)), OWN, &ArchiveWriter { former, ..Default::default() })
    };
    assert_eq!(inherited(Demoting, Some(3)), final_cut);
    assert_eq!(inherited(Demoting, Some(1)), None);
    assert_eq!(inherited(Primary, Some(3)), None, "it may have started from copied disks");
}

#[test]
fn cluster_with_an_archive_accepts_no_other_location() {
    let others = [
        Found::default(),
        Found { id: Some(8), ..location(1) },
        Found { head: None, ..location(1) },
        Found { creator: None, is_established: false, ..location(1) },
    ];
    for role in [Primary, Demoting, Standby, Promoting] {
        assert_eq!(check_location(state(role, Some(7)), OWN, &location(1)), Ok(()));
        for found in &others {
            assert_eq!(check_location(state(role, Some(7)), OWN, found), Err(moved()), "{found:?}");
        }
    }
}

#[test]
fn only_a_primary_begins_an_archive_and_only_in_an_empty_location() {
    let accepts = |role, found| check_location(state(role, None), OWN, &found).is_ok();
    assert!(accepts(Primary, Found::default()) && !accepts(Standby, Found::default()));
    assert!(accepts(Standby, location(2)) && !accepts(Primary, location(2)));
    assert!(!accepts(Primary, Found { head: None, ..location(2) }));
    assert!(!accepts(Standby, location(0)));
    assert!(!accepts(Primary, Found { creator: None, is_established: false, ..location(1) }));
}

#[test]
fn only_a_cluster_that_has_formed_with_its_url_is_taken_for_an_old_site() {
    let mut found = location(2);
    let accepts = |is_new_site, found: &Found| {
        check_location(RoleState { is_new_site, ..state(Primary, None) }, OWN, found).is_ok()
    };
    assert!(!accepts(true, &found));
    let former = [(3, Replacement { sequence: 4, final_cut: None, final_epoch: None })].into();
    found.head.as_mut().unwrap().writer.former = former;
    assert!(accepts(true, &found) && !accepts(false, &found));
}
