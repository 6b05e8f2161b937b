//! Consoles: a ticket, then a WebSocket. Nothing listens on the `port` of a ticket; it only names the console.

use quorate_proto::{
    access::v1::{
        CreateConsoleTicketRequest, VerifyConsoleTicketRequest,
        console_ticket_service_client::ConsoleTicketServiceClient,
    },
    guest::v1::{CheckConsoleRequest, Console, console_service_client::ConsoleServiceClient},
};
use serde_json::{Value, json};

use super::{Kind, VM};
use crate::{Context, Error, Param, Result, Route, console::Session, context};

/// The port of a console is this plus its number in [`Console`]: 5900 for the display.
const PORT_BASE: i32 = 5899;
const SERIAL_PORTS: [(&str, Console); 4] = [
    ("serial0", Console::Serial0),
    ("serial1", Console::Serial1),
    ("serial2", Console::Serial2),
    ("serial3", Console::Serial3),
];

pub(super) fn routes(kind: Kind) -> Vec<Route> {
    let terminal = |summary: &str| Route::post(kind.path("/termproxy"), summary, move |c| termproxy(c, kind));
    let socket =
        Route::get(kind.path("/vncwebsocket"), "Open a console as a WebSocket.", websocket).params([
            Param::integer("port")
                .min(5900)
                .max(5999)
                .required()
                .describe("The port that came with the ticket."),
            Param::string("vncticket").required().describe("The ticket of vncproxy or termproxy."),
        ]);
    if kind != VM {
        return vec![terminal("Create a ticket for the console."), socket];
    }
    let serial = Param::choice("serial", &SERIAL_PORTS.map(|(name, _)| name));
    vec![
        Route::post(kind.path("/vncproxy"), "Create a ticket for the display.", |c| {
            ticket(c, Console::Display)
        })
        .params([
            Param::boolean("websocket").describe("No effect: the display is always a WebSocket."),
            Param::boolean("generate-password").describe("No effect: a password is always generated."),
        ]),
        terminal("Create a ticket for a serial port.")
            .params([serial.describe("The port; serial0 by default.")]),
        socket,
    ]
}

async fn termproxy(c: Context, kind: Kind) -> Result<Value> {
    let named = SERIAL_PORTS.into_iter().find(|(name, _)| c.str("serial") == Some(name));
    let default = if kind == VM { Console::Serial0 } else { Console::Container };
    ticket(c, named.map_or(default, |(_, console)| console)).await
}

async fn ticket(c: Context, console: Console) -> Result<Value> {
    let (vmid, number) = (c.vmid(), i32::from(console));
    let checked = ConsoleServiceClient::new(c.channel())
        .check_console(CheckConsoleRequest { vmid, console: number })
        .await?;
    let request = CreateConsoleTicketRequest { vmid, console: number };
    let created =
        ConsoleTicketServiceClient::new(c.local()).create_console_ticket(request).await?.into_inner();
    let mut reply = json!({
        "port": (PORT_BASE + number).to_string(),
        "ticket": created.ticket,
        "user": created.user,
        "upid": context::upid(checked.metadata())?,
    });
    if console == Console::Display {
        reply["password"] = created.password.into();
        // For TLS inside RFB, which a WebSocket does not use.
        reply["cert"] = "".into();
    }
    Ok(reply)
}

async fn websocket(c: Context) -> Result<Value> {
    let upgrade = c.upgrade().ok_or_else(|| Error::new(400, "expected a WebSocket upgrade over HTTP/1.1"))?;
    let console = Console::try_from(c.uint::<i32>("port")?.unwrap_or_default() - PORT_BASE);
    let console = console.map_err(|_| Error::param("port", "expected the port that came with the ticket"))?;
    let (vmid, ticket) = (c.vmid(), c.text("vncticket"));
    let request = VerifyConsoleTicketRequest { vmid, console: console.into(), ticket: ticket.clone() };
    let verified =
        ConsoleTicketServiceClient::new(c.local()).verify_console_ticket(request).await?.into_inner();
    // Routed by the guest, which may have moved since the ticket was created.
    let session = Session {
        channel: c.local(),
        vmid,
        console,
        ticket,
        user: verified.user,
        password: verified.password,
    };
    upgrade.accept(move |socket| Box::pin(session.serve(socket)));
    Ok(Value::Null)
}
