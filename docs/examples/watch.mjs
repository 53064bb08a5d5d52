// Prints the nsqds of a topic, and prints them again whenever they change.
//
// node watch.mjs TOPIC MEMBER:HTTP_PORT...

const [topic, ...members] = process.argv.slice(2);
let last = ""; // The index of the answer that is known. It is the same at every member.
let id = "";

function received(line) {
  const [field, value] = [line.slice(0, line.indexOf(": ")), line.slice(line.indexOf(": ") + 2)];
  if (field === "id") id = value;
  if (field !== "data") return;
  const { producers = [] } = JSON.parse(value);
  const nsqds = producers.map((one) => `${one.broadcast_address}:${one.tcp_port}`);
  console.log(nsqds.sort().join(" "));
  last = id; // Only now: the stream can break within an event.
}

async function follow(member) {
  const silence = new AbortController();
  // Something arrives every 30 seconds, so a longer silence means that the member is gone.
  const timer = setTimeout(() => silence.abort(), 45_000);
  try {
    const url = `http://${member}/watch?topic=${encodeURIComponent(topic)}`;
    const stream = await fetch(url, { headers: { "Last-Event-ID": last }, signal: silence.signal });
    if (!stream.ok) throw new Error(`answered ${stream.status}`); // 503: this member has no quorum.
    let rest = "";
    for await (const piece of stream.body.pipeThrough(new TextDecoderStream())) {
      timer.refresh();
      const lines = (rest + piece).split("\n");
      rest = lines.pop();
      lines.forEach(received);
    }
  } finally {
    clearTimeout(timer);
  }
}

for (let at = 0; ; at = (at + 1) % members.length) {
  await follow(members[at]).catch((error) => console.error(`${members[at]}: ${error.message}`));
  await new Promise((resolve) => setTimeout(resolve, 1000));
}
