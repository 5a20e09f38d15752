//! The implementation of `redis.call`: checks whether a script may run a command, and dispatches
//! it.

use super::call::{CallKind, Notice, Port, REPORTS_COMMANDS, ScriptCall};
use super::tally::{CallCounts, CommandTally};
use super::{RetryReason, RunContext, ScriptLimits};
use quorate_acl::denials::Denial;
use quorate_acl::rights::Rights;
use quorate_base::ids::Millis;
use quorate_batch::in_flight::KEEP_BYTES_MAX;
use quorate_batch::source::KeySource;
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::client::Client;
use quorate_commands::cluster_mode::Reach;
use quorate_commands::gate::Rejection;
use quorate_commands::plan::RoutingContext;
use quorate_commands::pubsub::PubSubCall;
use quorate_commands::reply::Reply;
use quorate_commands::spec::{
    self, ADMIN, CLUSTER_MODE, FAST, IN_SCRIPT, NOSCRIPT, Run, Spec, WRITE,
};
use quorate_commands::stats::NodeStats;
use quorate_commands::workspace::{AbortReason, Workspace};
use quorate_commands::{CommandError, session};
use quorate_lua::{Host, ScriptFlags, Stop};
use quorate_pubsub::TopicKind;

pub(super) const NO_MEMORY: &str =
    "OOM allow-oom flag is not set on the script, can not run it when used memory > 'maxmemory'";

const OTHER_SLOT: &str = "ERR Script attempted to access keys that do not hash to the same slot: declare them, or use the client port";

/// The number of fast commands between two deadline checks. Any other command counts as half of
/// this.
const CALLS_PER_DEADLINE_CHECK: u32 = 16;

/// The number of initial writes in a run that are not timed, provided that they are fast commands.
/// Other writes are timed to estimate how long replicas will take to apply them.
const UNTIMED_WRITES_MAX: usize = 8;

/// The maximum number of lines that one run may log, and the maximum length of each.
const LINES_MAX: u32 = 100;
const LINE_BYTES_MAX: usize = 1 << 10;

/// The maximum size of the commands that one run reports for `MONITOR`, in bytes.
const MONITORED_BYTES_MAX: usize = 256 << 10;

/// The buffers that a thread's runs reuse.
#[derive(Debug, Default)]
pub(super) struct HostBuffers {
    /// The arguments of the current command.
    args: ArgvBuf,
    /// The commands of the latest run.
    pub(super) tally: CommandTally,
}

/// The Lua host for one run of a script. It checks and executes the script's commands, and collects
/// its notices.
pub(super) struct ScriptHost<'a> {
    call: &'a ScriptCall,
    /// The caller's permissions, or `None` if the caller is unrestricted.
    rights: Option<&'a Rights>,
    workspace: &'a mut Workspace,
    place: RoutingContext<'a>,
    limits: ScriptLimits,
    source: &'a mut dyn KeySource,
    context: &'a mut dyn RunContext,
    buffers: &'a mut HostBuffers,
    notices: Vec<u8>,
    /// The bytes of `notices` that are for `MONITOR`. They count towards no limit of the script.
    monitored_bytes: usize,
    /// The number of commands that did not fit in `MONITORED_BYTES_MAX`.
    unmonitored: u64,
    calls: u32,
    lines: u32,
    /// The reason to retry a stopped run. `None` if the run was not stopped, or if it exceeded a
    /// size limit.
    retry_reason: Option<RetryReason>,
}

impl<'a> ScriptHost<'a> {
    pub(super) fn new(
        (call, rights): (&'a ScriptCall, Option<&'a Rights>),
        workspace: &'a mut Workspace,
        place: RoutingContext<'a>,
        limits: ScriptLimits,
        source: &'a mut dyn KeySource,
        context: &'a mut dyn RunContext,
        buffers: &'a mut HostBuffers,
    ) -> ScriptHost<'a> {
        buffers.tally.clear();
        let (notices, calls, lines, retry_reason) = (Vec::new(), 0, 0, None);
        ScriptHost {
            call,
            rights,
            workspace,
            place,
            limits,
            source,
            context,
            buffers,
            notices,
            monitored_bytes: 0,
            unmonitored: 0,
            calls,
            lines,
            retry_reason,
        }
    }

    /// Returns the reason to retry the run, if any, and its encoded notices.
    #[inline]
    pub(super) fn finish(mut self) -> (Option<RetryReason>, Vec<u8>) {
        if self.unmonitored > 0 {
            let note = format!("... ({} more commands)", self.unmonitored);
            Notice::write_command(self.place.table, &[note.as_bytes()], &mut self.notices);
        }
        (self.retry_reason, self.notices)
    }

    /// Checks and executes a command and appends its reply, which is an error if the script may not
    /// call it. Returns `Stop` if the run must abort because of a missing key, its deadline or a
    /// size limit.
    pub(super) fn command(
        &mut self,
        args: &[&[u8]],
        resp3: bool,
        out: &mut Vec<u8>,
    ) -> Result<(), Stop> {
        // A script can pass the same string many times, so Lua's memory limit does not bound this
        // total.
        let bytes: usize = args.iter().map(|arg| arg.len()).sum();
        if bytes > self.limits.written {
            return Err(Stop);
        }
        let mut buffer = std::mem::take(&mut self.buffers.args);
        buffer.clear();
        args.iter().for_each(|arg| buffer.push(arg));
        self.place.resp3 = resp3;
        let done = match self.admit(buffer.argv(), bytes) {
            Ok(spec) => {
                let begun = out.len();
                let done = self.execute(spec, buffer.argv(), out);
                self.record(spec, args, out.get(begun) == Some(&b'-'));
                done
            }
            Err(error) => {
                if let Some(spec) = spec::find(buffer.argv()) {
                    let counts = CallCounts { rejected: 1, ..CallCounts::default() };
                    self.buffers.tally.add(spec, counts);
                }
                Reply::new(out, resp3).error(&error);
                Ok(())
            }
        };
        if bytes <= KEEP_BYTES_MAX {
            self.buffers.args = buffer;
        }
        done
    }

    /// Counts an executed command, and reports it to any monitors and to the audit log.
    #[inline]
    fn record(&mut self, spec: &'static Spec, args: &[&[u8]], has_failed: bool) {
        // The Session has recorded the ordinary commands of a transaction when it queued them.
        if self.call.kind == CallKind::Command {
            return;
        }
        let counts = CallCounts { calls: 1, rejected: 0, failed: has_failed.into() };
        self.buffers.tally.add(spec, counts);
        if self.call.flags.has(REPORTS_COMMANDS) && spec.flags & ADMIN == 0 {
            self.report_to_monitors(args);
        }
        if spec.is_audited() && !has_failed {
            self.report_to_audit_log(spec, args);
        }
    }

    #[cold]
    fn report_to_audit_log(&mut self, spec: &Spec, args: &[&[u8]]) {
        let args: ArgvBuf = args.iter().collect();
        for action in spec::audited(spec, args.argv(), self.place.table) {
            Notice::Audited(action.name.as_bytes(), &action.target).write(&mut self.notices);
        }
    }

    #[cold]
    fn report_to_monitors(&mut self, args: &[&[u8]]) {
        let bytes = Notice::command_len(args);
        if self.monitored_bytes + bytes > MONITORED_BYTES_MAX {
            self.unmonitored += 1;
            return;
        }
        self.monitored_bytes += bytes;
        Notice::write_command(self.place.table, args, &mut self.notices);
    }

    /// Returns the command's spec if the script may call it, or the error reply otherwise.
    fn admit(&mut self, argv: Argv<'_>, bytes: usize) -> Result<&'static Spec, CommandError> {
        let spec = spec::find(argv).ok_or_else(|| {
            let unknown = || "ERR Unknown Redis command called from script".to_owned();
            quorate_commands::unsupported::error(argv, self.call.port != Port::Client)
                .unwrap_or_else(unknown)
        })?;
        if !spec.accepts_arity(argv.len()) {
            return Err("ERR Wrong number of args calling Redis command from script".into());
        }
        if self.call.kind == CallKind::Command {
            return Ok(spec);
        }
        if spec.flags & NOSCRIPT != 0 || spec.flags & ADMIN != 0 && !spec.has(IN_SCRIPT) {
            return Err("ERR This Redis command is not allowed from script".into());
        }
        if let Err(denial) = self.check(spec, argv) {
            self.log_notice(Notice::Denied(denial.reason, &denial.object));
            return Err(denial.script_error().into());
        }
        if self.call.flags.has(ScriptFlags::NO_WRITES) && spec.may_write() {
            return Err("ERR Write commands are not allowed from read-only scripts.".into());
        }
        match self.call.port {
            Port::Client if spec.flags & CLUSTER_MODE != 0 => {
                return Err(Rejection::NoClusterMode.error(spec).into());
            }
            Port::Cluster(Some(slot))
                if ![Reach::Nothing, Reach::Slot(slot)].contains(&Reach::of(
                    spec,
                    argv,
                    &self.place,
                )) =>
            {
                return Err(OTHER_SLOT.into());
            }
            Port::Client | Port::Cluster(_) => {}
        }
        let longest = self.limits.value;
        if bytes > longest && argv.from(0).any(|arg| arg.len() > longest) {
            return Err(format!("ERR an argument exceeds the limit of {longest} bytes").into());
        }
        Ok(spec)
    }

    fn check(&self, spec: &Spec, argv: Argv<'_>) -> Result<(), Denial> {
        match self.rights {
            Some(rights) if !rights.fast_path_allows(spec, argv) => rights.check(spec, argv),
            _ => Ok(()),
        }
    }

    /// Executes a data command, unless it would read an index over keys that the user may not read.
    #[inline]
    fn execute_data(
        &mut self,
        spec: &Spec,
        argv: Argv<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), AbortReason> {
        if let Some(rights) = self.rights
            && let prefixes =
                self.workspace.searched_prefixes(spec, argv, &self.place, self.source)?
            && !prefixes.is_empty()
            && let Err(denial) = rights.check_search(spec, &prefixes)
        {
            self.log_notice(Notice::Denied(denial.reason, &denial.object));
            Reply::new(out, false).error(&denial.error(b""));
            return Ok(());
        }
        self.workspace.execute(spec, argv, &self.place, self.source, out)
    }

    /// Records a `redis.log` line or an ACL denial, unless the run has already recorded `LINES_MAX`
    /// of them.
    fn log_notice(&mut self, notice: Notice<'_>) {
        if self.lines < LINES_MAX {
            self.lines += 1;
            notice.write(&mut self.notices);
        }
    }

    fn execute(
        &mut self,
        spec: &'static Spec,
        argv: Argv<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), Stop> {
        self.calls += if spec.flags & FAST != 0 { 1 } else { CALLS_PER_DEADLINE_CHECK / 2 };
        if self.calls > CALLS_PER_DEADLINE_CHECK {
            self.calls = 0;
            self.poll()?;
        }
        let begun = out.len();
        match spec.run {
            Run::Data(_) => {
                let counts =
                    spec.flags & FAST == 0 || self.workspace.effects().len() >= UNTIMED_WRITES_MAX;
                let since = (spec.flags & WRITE != 0 && counts).then(|| self.context.elapsed());
                let executed = self.execute_data(spec, argv, out);
                if let Some(since) = since {
                    self.workspace.record_time(self.context.elapsed().saturating_sub(since));
                }
                self.retry_reason =
                    (executed == Err(AbortReason::MissingKey)).then_some(RetryReason::MissingKeys);
                return executed.map_err(|_| Stop);
            }
            // `SELECT` and `TIME` use the script's own table and time, not the connection's. `WAIT`
            // and `WAITAOF` report no copies, because the script's writes are not committed yet.
            Run::Session(run) if spec.has(IN_SCRIPT) => {
                let mut client = Client::new(0, String::new(), String::new(), Millis(0));
                (client.table, client.micros) = (self.place.table, self.call.micros);
                session::run(
                    run,
                    &mut client,
                    &NodeStats::default(),
                    argv,
                    &mut Reply::new(out, self.place.resp3),
                );
                self.place.table = client.table;
            }
            _ => self.context.execute_node_command(
                spec,
                argv,
                &mut Reply::new(out, self.place.resp3),
            ),
        }
        if let Run::PubSub(PubSubCall::Publish(kind)) = spec.run
            && out.get(begun) == Some(&b':')
        {
            let notice =
                if kind == TopicKind::Shard { Notice::PublishToShard } else { Notice::Publish };
            notice(argv.get(1), argv.get(2)).write(&mut self.notices);
        }
        let bytes = self.notices.len() - self.monitored_bytes;
        if bytes > self.limits.written { Err(Stop) } else { Ok(()) }
    }
}

impl Host for ScriptHost<'_> {
    fn call(&mut self, args: &[&[u8]], resp3: bool, reply: &mut Vec<u8>) -> Result<(), Stop> {
        self.command(args, resp3, reply)
    }

    fn permits(&mut self, args: &[&[u8]]) -> Option<bool> {
        if args.iter().map(|arg| arg.len()).sum::<usize>() > self.limits.written {
            return Some(false);
        }
        let args: ArgvBuf = args.iter().collect();
        spec::find(args.argv()).map(|spec| self.check(spec, args.argv()).is_ok())
    }

    fn log(&mut self, level: u8, line: &[u8]) {
        self.log_notice(Notice::Log(level, &line[..line.len().min(LINE_BYTES_MAX)]));
    }

    fn elapsed(&self) -> std::time::Duration {
        self.context.elapsed()
    }

    fn poll(&mut self) -> Result<(), Stop> {
        if !self.context.is_late(self.source.is_speculative()) {
            return Ok(());
        }
        self.retry_reason = Some(RetryReason::TimedOut);
        Err(Stop)
    }
}
