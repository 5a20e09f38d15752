//! The terminal client. It fails over to another chat server when its connection is lost.

use crate::link::{ChatCallError, Link, response_field};
use crate::protocol::{Call, ChatEvent, ClientPosition, Member, Message, OwnRoom, RoomSummary};
use crate::{names, records};
use rustyline::ExternalPrinter;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{self, BufRead, IsTerminal, Write};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep};
use unicode_properties::{GeneralCategory, UnicodeGeneralCategory};

/// The interval between liveness checks of the server.
const PING_INTERVAL: Duration = Duration::from_secs(5);

/// The delay before a retry or a connection to the next server.
const RETRY_DELAY: Duration = Duration::from_millis(300);

/// The maximum number of rooms per `Watch` request.
const ROOMS_MAX: usize = 100;

/// The maximum number of retries of one input line after transient errors. Reconnections do not
/// count.
const ATTEMPTS_MAX: usize = 100;

const HELP: &str = "\
/join ROOM      join or create a room         /leave        leave this room
/with USER      open a direct conversation    /rooms        list rooms
/who            list this room's members      /more         earlier messages
/quit           exit                          anything else is sent to this room";

/// The options of the terminal client.
#[derive(Clone, Debug)]
pub struct TerminalOptions {
    /// The `host:port` addresses of the chat servers.
    pub servers: Vec<String>,
    /// The user's name.
    pub user: String,
    /// The user's password.
    pub password: String,
    /// Whether to create the account first.
    pub register: bool,
    /// The room to join at startup.
    pub room: Option<String>,
}

/// Runs the terminal client until the user quits.
///
/// # Errors
/// Fails if the server rejects the login.
pub fn talk(options: TerminalOptions) -> Result<(), String> {
    let (lines, typed) = mpsc::channel(16);
    let printer = read_lines(lines);
    let servers = options.servers.clone();
    let (positions, earliest) = Default::default();
    let (next_server, token, room, rooms_changed, unmarked) = Default::default();
    let terminal = Terminal {
        options,
        servers,
        next_server,
        token,
        room,
        positions,
        earliest,
        printer,
        rooms_changed,
        unmarked,
    };
    actix_rt::System::new().block_on(terminal.run(typed))
}

type Printer = Option<Box<dyn ExternalPrinter + Send>>;

/// Spawns a thread that reads input lines. On a terminal, returns a printer that writes above the
/// line being edited.
#[expect(clippy::disallowed_methods, reason = "terminal input is blocking")]
fn read_lines(lines: mpsc::Sender<String>) -> Printer {
    let editor = io::stdin().is_terminal().then(|| rustyline::DefaultEditor::new().ok()).flatten();
    let Some(mut editor) = editor else {
        std::thread::spawn(move || {
            for line in io::stdin().lock().lines().map_while(Result::ok) {
                if lines.blocking_send(line).is_err() {
                    break;
                }
            }
        });
        return None;
    };
    let printer = editor.create_external_printer().ok();
    std::thread::spawn(move || {
        while let Ok(line) = editor.readline("") {
            if lines.blocking_send(line).is_err() {
                break;
            }
        }
    });
    printer.map(|printer| Box::new(printer) as Box<dyn ExternalPrinter + Send>)
}

struct Terminal {
    options: TerminalOptions,
    /// The configured servers, plus the servers discovered through them.
    servers: Vec<String>,
    next_server: usize,
    token: Option<String>,
    /// The current room, to which typed messages are sent.
    room: Option<String>,
    /// The numbers of the last message and the last change received, by room. Subscriptions resume
    /// from here after a reconnect.
    positions: BTreeMap<String, (u64, u64)>,
    /// The number of the oldest message shown in the current room. `/more` shows the messages
    /// before it.
    earliest: u64,
    printer: Printer,
    /// Whether the user's room list may have changed. If so, the main loop reloads it and
    /// resubscribes.
    rooms_changed: bool,
    /// The newest message shown in the current room, if it is not yet marked as read.
    unmarked: Option<u64>,
}

/// Sanitises text from other users, so that it cannot move the cursor, reverse the text direction,
/// or fake a line from another user.
fn sanitise(text: &str) -> String {
    let mut sanitise = String::with_capacity(text.len());
    for one in text.chars() {
        match one.general_category() {
            _ if one == '\n' => sanitise.push_str("\n    "),
            GeneralCategory::Control | GeneralCategory::Format => sanitise.push('\u{fffd}'),
            _ => sanitise.push(one),
        }
    }
    sanitise
}

impl Terminal {
    fn print(&mut self, text: &str) {
        let line = format!("{text}\n");
        // Ignore write errors: a closed terminal also ends the input.
        match &mut self.printer {
            Some(printer) => drop(printer.print(line)),
            None => drop(io::stdout().write_all(line.as_bytes())),
        }
    }

    async fn run(mut self, mut typed: mpsc::Receiver<String>) -> Result<(), String> {
        let mut link = self.connect().await?;
        if let Some(room) = self.options.room.take() {
            link = self.execute(link, format!("/join {room}")).await?;
        } else {
            self.print("Connected. Type /help for a list of commands.");
        }
        let mut pings = interval(PING_INTERVAL);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            if std::mem::take(&mut self.rooms_changed) && self.watch(&mut link).await.is_err() {
                link = self.connect().await?;
            }
            tokio::select! {
                line = typed.recv() => match line {
                    Some(line) if line.trim() != "/quit" => link = self.execute(link, line).await?,
                    _ => {
                        self.mark_read(&mut link).await;
                        return Ok(());
                    }
                },
                frame = link.next() => match frame {
                    Ok(text) => self.on_event(serde_json::from_str(&text).unwrap_or_default()),
                    Err(_) => link = self.connect().await?,
                },
                _ = pings.tick() => {
                    self.mark_read(&mut link).await;
                    match self.call(&mut link, Call::Servers).await {
                        Ok(found) => self.learn_servers(&found),
                        Err(_) => link = self.connect().await?,
                    }
                }
            }
        }
    }

    /// Marks the messages shown in the current room as read.
    async fn mark_read(&mut self, link: &mut Link) {
        if let (Some(room), Some(number)) = (self.room.clone(), self.unmarked.take()) {
            // If this fails, the messages stay unread until a later message is marked.
            let _ = self.call(link, Call::Read { room, number }).await;
        }
    }

    /// Sends a request, and handles the events that arrive before its response.
    async fn call(&mut self, link: &mut Link, call: Call) -> Result<Value, ChatCallError> {
        let mut events = Vec::new();
        let answer = link.call(call, |frame| events.push(frame)).await;
        events.into_iter().for_each(|frame| self.on_event(frame));
        answer
    }

    fn learn_servers(&mut self, found: &Value) {
        for server in response_field::<Vec<String>>(found, "servers") {
            if !self.servers.contains(&server) {
                self.servers.push(server);
            }
        }
    }

    /// Connects to the next reachable server, logs in, and resubscribes from the last received
    /// positions.
    async fn connect(&mut self) -> Result<Link, String> {
        for attempt in 0.. {
            if attempt > 0 {
                sleep(RETRY_DELAY).await;
            }
            let server = self.servers[self.next_server % self.servers.len()].clone();
            self.next_server += 1;
            let Some(mut link) = Link::open(&server).await else {
                if attempt == 0 {
                    self.print(&format!("* {server} cannot be reached, trying others"));
                }
                continue;
            };
            match self.log_in(&mut link).await {
                Ok(()) => {
                    self.print(&format!("* connected to {server}"));
                    return Ok(link);
                }
                Err(ChatCallError::Refused(word, text))
                    if !["busy", "unknown", "rate_limited"].contains(&&*word) =>
                {
                    return Err(text);
                }
                Err(_) => {}
            }
        }
        Err("no server".into())
    }

    async fn log_in(&mut self, link: &mut Link) -> Result<(), ChatCallError> {
        let (name, password) = (self.options.user.clone(), self.options.password.clone());
        let begin = match (&self.token, self.options.register) {
            (Some(token), _) => Call::Resume { token: token.clone() },
            (None, true) => Call::Register { name, password },
            (None, false) => Call::LogIn { name, password },
        };
        let session = self.call(link, begin).await?;
        self.options.user = response_field(&session, "name");
        if let Some(token) = session["token"].as_str() {
            self.token = Some(token.to_owned());
        }
        let found = self.call(link, Call::Servers).await?;
        self.learn_servers(&found);
        self.watch(link).await
    }

    /// Subscribes to all of the user's rooms, each from its last received position.
    async fn watch(&mut self, link: &mut Link) -> Result<(), ChatCallError> {
        let my_rooms = self.call(link, Call::MyRooms).await?;
        let mut rooms = Vec::new();
        for OwnRoom { room, last, changes, unread, .. } in
            response_field::<Vec<OwnRoom>>(&my_rooms, "rooms")
        {
            if !self.positions.contains_key(&room) && unread > 0 {
                self.print(&format!("* {unread} unread in {}", self.name_of(&room)));
            }
            let (after, changes) = *self.positions.entry(room.clone()).or_insert((last, changes));
            rooms.push(ClientPosition { room, after, changes });
        }
        for rooms in rooms.chunks(ROOMS_MAX) {
            self.call(link, Call::Watch { rooms: rooms.to_vec() }).await?;
        }
        Ok(())
    }

    fn name_of(&self, room: &str) -> String {
        names::partner(room, &self.options.user)
            .map_or(room.to_owned(), |partner| format!("@{partner}"))
    }

    fn show(&mut self, room: &str, Message { sender, text, number, .. }: &Message) {
        let place = self.positions.entry(room.to_owned()).or_default();
        place.0 = place.0.max(*number);
        let line = match self.room.as_deref() == Some(room) {
            true => {
                self.unmarked = self.unmarked.max(Some(*number));
                format!("{sender}: {}", sanitise(text))
            }
            false => format!("[{}] {sender}: {}", self.name_of(room), sanitise(text)),
        };
        self.print(&line);
    }

    /// Handles an event pushed by the server.
    fn on_event(&mut self, frame: Value) {
        match ChatEvent::deserialize(&frame) {
            Ok(ChatEvent::Message { room, message }) => self.show(&room, &message),
            Ok(ChatEvent::Change { room, change, .. }) => {
                let place = self.positions.entry(room).or_default();
                place.1 = place.1.max(change);
            }
            Ok(ChatEvent::SessionEnded) => self.print("* your session has ended"),
            Ok(ChatEvent::RoomsChanged) => self.rooms_changed = true,
            Ok(ChatEvent::Typing { .. } | ChatEvent::Left { .. }) | Err(_) => {}
        }
    }

    /// Executes an input line, retrying and reconnecting as necessary.
    async fn execute(&mut self, mut link: Link, line: String) -> Result<Link, String> {
        // Use the same ID for all retries, so that the message is stored only once.
        let id = records::random();
        let mut attempts = 0;
        loop {
            match self.try_execute(&mut link, line.trim(), &id).await {
                Ok(()) => return Ok(link),
                Err(ChatCallError::Refused(word, _))
                    if ["unknown", "busy", "rate_limited"].contains(&&*word)
                        && attempts < ATTEMPTS_MAX =>
                {
                    attempts += 1;
                    sleep(RETRY_DELAY).await;
                }
                Err(ChatCallError::Refused(_, text)) => {
                    self.print(&format!("* {text}"));
                    return Ok(link);
                }
                Err(ChatCallError::Lost) => link = self.connect().await?,
            }
        }
    }

    async fn try_execute(
        &mut self,
        link: &mut Link,
        line: &str,
        id: &str,
    ) -> Result<(), ChatCallError> {
        let (word, rest) = line.split_once(' ').unwrap_or((line, ""));
        let rest = rest.trim().to_owned();
        let room = self.room.clone();
        match (word, room) {
            ("", _) => {}
            ("/help", _) => self.print(HELP),
            ("/join", _) => {
                let joined = match self.call(link, Call::Join { room: rest.clone() }).await {
                    Err(ChatCallError::Refused(word, _)) if word == "not_found" => {
                        self.call(link, Call::Create { room: rest }).await?
                    }
                    joined => joined?,
                };
                self.enter_room(link, response_field(&joined, "room")).await?;
            }
            ("/with", _) => {
                let found = self.call(link, Call::Direct { user: rest }).await?;
                self.enter_room(link, response_field(&found, "room")).await?;
            }
            ("/rooms", _) => {
                let my_rooms = self.call(link, Call::MyRooms).await?;
                for room in response_field::<Vec<OwnRoom>>(&my_rooms, "rooms") {
                    self.print(&format!("  {} ({} unread)", self.name_of(&room.room), room.unread));
                }
                let all = self.call(link, Call::Rooms { pattern: String::new() }).await?;
                let all: Vec<String> = response_field::<Vec<RoomSummary>>(&all, "rooms")
                    .into_iter()
                    .map(|line| line.room)
                    .collect();
                self.print(&format!("* all rooms: {}", all.join(", ")));
            }
            (_, None) => self.print("* choose a room first: /join ROOM"),
            ("/leave", Some(room)) => {
                self.call(link, Call::Leave { room: room.clone() }).await?;
                self.positions.remove(&room);
                self.room = None;
                self.print(&format!("* you have left {}", self.name_of(&room)));
            }
            ("/who", Some(room)) => {
                let found = self.call(link, Call::Members { room }).await?;
                let line = |member: Member| match member.online {
                    true => format!("{} (here)", member.name),
                    false => member.name,
                };
                let members: Vec<String> = response_field::<Vec<Member>>(&found, "members")
                    .into_iter()
                    .map(line)
                    .collect();
                self.print(&format!("* {}", members.join(", ")));
            }
            ("/more", Some(_)) if self.earliest <= 1 => self.print("* no earlier messages"),
            ("/more", Some(room)) => {
                let before = Some(self.earliest);
                self.show_page(link, room, before).await?;
            }
            _ if word.starts_with('/') => self.print("* unknown command: see /help"),
            (_, Some(room)) => {
                let (id, text) = (id.to_owned(), line.to_owned());
                self.call(link, Call::Send { room, id, text }).await?;
            }
        }
        Ok(())
    }

    async fn enter_room(&mut self, link: &mut Link, room: String) -> Result<(), ChatCallError> {
        self.mark_read(link).await;
        self.print(&format!("* {}", self.name_of(&room)));
        self.room = Some(room.clone());
        self.watch(link).await?;
        self.show_page(link, room, None).await
    }

    async fn show_page(
        &mut self,
        link: &mut Link,
        room: String,
        before: Option<u64>,
    ) -> Result<(), ChatCallError> {
        let call = Call::History { room: room.clone(), before, after: None, limit: Some(20) };
        let page = self.call(link, call).await?;
        let messages: Vec<Message> = response_field(&page, "messages");
        self.earliest = messages.first().map_or(0, |message| message.number);
        messages.iter().for_each(|message| self.show(&room, message));
        if let Some(last) = messages.last().filter(|_| before.is_none()) {
            self.call(link, Call::Read { room, number: last.number }).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_sanitised() {
        assert_eq!(
            sanitise("a\u{1b}[2Jb\r\nc: \u{202e}d"),
            "a\u{fffd}[2Jb\u{fffd}\n    c: \u{fffd}d"
        );
    }
}
