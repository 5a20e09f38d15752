//! Transactions over all types, with invariants that every read must find.
//!
//! Transfers move money between accounts that start at 0, and add an entry to a ledger. Multi-key
//! commands move unique tokens between sets and between lists.

use super::writes::Additions;
use crate::client::{Checked, Client, Request, elements, ensure, ids, number, show, tick};
use crate::run::Context;
use futures::future::try_join_all;
use quorate_resp::Value;
use quorate_testkit::rng::SeededRng;
use std::cell::RefCell;

/// The accounts are strings, hash fields and scores in turn.
const ACCOUNTS: usize = 6;

/// The number of sets, and of lists.
const HOLDERS: usize = 3;
const TOKENS_MAX: usize = 12;

pub async fn run(context: &Context) -> Checked {
    let (transfers, tokens) = (RefCell::default(), RefCell::default());
    let clients = Client::mixed(context, "bank", 4).map(async |mut client| {
        while client.proceed().await? {
            match client.rng.below(8) {
                0..3 => transfer(&mut client, &transfers).await?,
                3..6 => move_token(&mut client, &tokens).await?,
                6 => {
                    let request = Request::atomic((0..ACCOUNTS).map(balance), &mut client.rng);
                    if let Some(reply) = client.call(request).await?.reply() {
                        check_total(elements(reply))?;
                    }
                }
                _ => {
                    let request = Request::atomic(read_tokens(), &mut client.rng);
                    let call = client.call(request).await?;
                    if let Some(reply) = call.reply() {
                        check_tokens(&tokens.borrow(), reply, call.called)?;
                    }
                }
            }
        }
        Ok(())
    });
    try_join_all(clients).await?;

    let mut client = Client::new(context, "bank");
    let reply = client.insist(Request::transaction(read_tokens())).await?;
    check_tokens(&tokens.borrow(), &reply, tick())?;
    let reads = (0..ACCOUNTS).map(balance).chain([Request::new("XRANGE bank:ledger - +")]);
    let reply = client.insist(Request::transaction(reads)).await?;
    check_ledger(&transfers.borrow(), elements(&reply))
}

fn balance(account: usize) -> Request {
    Request::new(match account % 3 {
        0 => format!("GET bank:{account}"),
        1 => format!("HGET bank:{account} money"),
        _ => format!("ZSCORE bank:{account} money"),
    })
}

fn deposit(account: usize, amount: i64) -> Request {
    Request::new(match account % 3 {
        0 => format!("INCRBY bank:{account} {amount}"),
        1 => format!("HINCRBY bank:{account} money {amount}"),
        _ => format!("ZINCRBY bank:{account} {amount} money"),
    })
}

async fn transfer(client: &mut Client, transfers: &RefCell<Additions>) -> Checked {
    let (from, to) = (client.rng.below(ACCOUNTS), client.rng.below(ACCOUNTS));
    let (id, amount) = (tick(), 1 + client.rng.below(99) as i64);
    let entry = Request::new(format!("XADD bank:ledger * {id} {amount} {from} {to}"));
    let request =
        Request::atomic([deposit(from, -amount), deposit(to, amount), entry], &mut client.rng);
    transfers.borrow_mut().begin(id);
    let call = client.call(request).await?;
    transfers.borrow_mut().finish(id, &call);
    Ok(())
}

async fn move_token(client: &mut Client, tokens: &RefCell<Additions>) -> Checked {
    if tokens.borrow().count() >= TOKENS_MAX {
        let request = random_move(&mut client.rng);
        return client.call(request).await.map(drop);
    }
    let id = tick();
    let command = if client.rng.one_in(2) { "SADD bank:set0" } else { "RPUSH bank:list0" };
    tokens.borrow_mut().begin(id);
    let call = client.call(Request::new(format!("{command} {id}"))).await?;
    tokens.borrow_mut().finish(id, &call);
    Ok(())
}

fn random_move(rng: &mut SeededRng) -> Request {
    const SCRIPT: &str = "local token = redis.call('spop', ARGV[1]) \
        if token then redis.call('sadd', ARGV[2], token) end return token";
    let from = rng.below(HOLDERS);
    let to = (from + 1 + rng.below(HOLDERS - 1)) % HOLDERS;
    let (set, other) = (format!("bank:set{from}"), format!("bank:set{to}"));
    let lists = format!("bank:list{from} bank:list{to}");
    match rng.below(6) {
        0 | 1 => Request::new(format!("LMOVE {lists} LEFT RIGHT")),
        2 => Request::new(format!("RENAMENX {lists}")).allowing(&["ERR no such key"]),
        3 => Request::transaction([
            Request::new(format!("SUNIONSTORE {other} {other} {set}")),
            Request::new(format!("DEL {set}")),
        ]),
        _ => Request::of(["EVAL", SCRIPT, "0", &set, &other]),
    }
}

fn read_tokens() -> impl Iterator<Item = Request> {
    let reads = |at| [format!("SMEMBERS bank:set{at}"), format!("LRANGE bank:list{at} 0 -1")];
    (0..HOLDERS).flat_map(reads).map(Request::new)
}

fn check_tokens(tokens: &Additions, reply: &Value, called: u64) -> Checked {
    let found = elements(reply).iter().map(ids).collect::<Checked<Vec<_>>>()?;
    tokens.check(&found.concat(), called)
}

/// Checks that the balances sum to 0, and returns them.
pub fn check_total(replies: &[Value]) -> Checked<Vec<i64>> {
    let balances = replies.iter().map(number).collect::<Checked<Vec<i64>>>()?;
    ensure!(balances.iter().sum::<i64>() == 0, "constant total", "the balances are {balances:?}");
    Ok(balances)
}

/// Checks the balances, which are followed by the ledger.
fn check_ledger(transfers: &Additions, replies: &[Value]) -> Checked {
    ensure!(replies.len() == ACCOUNTS + 1, "valid reply", "{} replies", replies.len());
    let balances = check_total(&replies[..ACCOUNTS])?;
    let (mut expected, mut found) = ([0; ACCOUNTS], Vec::new());
    for entry in elements(&replies[ACCOUNTS]) {
        let fields = ids(elements(entry).last().unwrap_or(&Value::Nil))?;
        ensure!(fields.len() == 4, "valid reply", "the ledger contains {}", show(entry));
        found.push(fields[0]);
        expected[fields[2] as usize] -= fields[1] as i64;
        expected[fields[3] as usize] += fields[1] as i64;
    }
    transfers.check(&found, u64::MAX)?;
    ensure!(balances == expected, "atomicity", "balances {balances:?}, ledger {expected:?}");
    Ok(())
}

#[test]
fn partial_transfers_are_detected() {
    let violated = |balances: [i64; ACCOUNTS]| {
        let mut transfers = Additions::default();
        transfers.begin(7);
        let fields = Value::Array([7, 5, 0, 1].map(Value::Int).into());
        let ledger = Value::Array(vec![Value::Array(vec![Value::Nil, fields])]);
        let replies: Vec<Value> = balances.map(Value::Int).into_iter().chain([ledger]).collect();
        check_ledger(&transfers, &replies).err().map(|violation| violation.property)
    };
    assert_eq!(violated([-5, 5, 0, 0, 0, 0]), None);
    assert_eq!(violated([-5, 0, 0, 0, 0, 0]), Some("constant total"));
    assert_eq!(violated([0; ACCOUNTS]), Some("atomicity"));
}
