// Prints the nsqds of a topic, and prints them again whenever they change.
//
// node watch.mjs TOPIC MEMBER:HTTP_PORT...

const [topic, ...members] = process.argv.slice(2);
let last = ""; // The id of the last complete event. It is valid on every member.
let id = "";

function received(line) {
  const [field, value] = [line.slice(0, line.indexOf(": ")), line.slice(line.indexOf(": ") + 2)];
  if (field === "id") id = value;
  if (field !== "data") return;
  const { producers = [] } = JSON.parse(value);
  const nsqds = producers.map((producer) => `${producer.broadcast_address}:${producer.tcp_port}`);
  console.log(nsqds.sort().join(" "));
  last = id; // Save the id only after its data, because the stream can break mid-event.
}

async function follow(member) {
  const silence = new AbortController();
  // A member sends a keep-alive every 30 seconds, so a longer silence means a lost connection.
  const timer = setTimeout(() => silence.abort(), 45_000);
  try {
    const url = `http://${member}/watch?topic=${encodeURIComponent(topic)}`;
    const stream = await fetch(url, { headers: { "Last-Event-ID": last }, signal: silence.signal });
    if (!stream.ok) throw new Error(`status ${stream.status}`); // For example, 503 from a member without a quorum.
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

for (let next = 0; ; next = (next + 1) % members.length) {
  await follow(members[next]).catch((error) => console.error(`${members[next]}: ${error.message}`));
  await new Promise((resolve) => setTimeout(resolve, 1000));
}
