// Prints the nsqds of a topic, and prints them again whenever they change.
//
// go run watch.go TOPIC MEMBER:HTTP_PORT...
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"sort"
	"strings"
	"time"
)

// A member sends a keep-alive every 30 seconds, so a longer silence means a lost connection.
const silence = 45 * time.Second

type lookup struct {
	Producers []struct {
		BroadcastAddress string `json:"broadcast_address"`
		TCPPort          int    `json:"tcp_port"`
	} `json:"producers"`
}

// follow prints changes until the stream ends, and returns the id of the last event, which is valid on every member.
func follow(member, topic, last string) (string, error) {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	timer := time.AfterFunc(silence, cancel)
	defer timer.Stop()
	address := "http://" + member + "/watch?topic=" + url.QueryEscape(topic)
	request, err := http.NewRequestWithContext(ctx, "GET", address, nil)
	if err != nil {
		return last, err
	}
	request.Header.Set("Last-Event-ID", last)
	stream, err := http.DefaultClient.Do(request)
	if err != nil {
		return last, err
	}
	defer stream.Body.Close()
	if stream.StatusCode != http.StatusOK {
		return last, fmt.Errorf("%s", stream.Status) // For example, 503 from a member without a quorum.
	}
	lines, id := bufio.NewReader(stream.Body), last
	for {
		line, err := lines.ReadString('\n')
		if err != nil {
			return last, err
		}
		timer.Reset(silence)
		field, value, _ := strings.Cut(strings.TrimSuffix(line, "\n"), ": ")
		switch field {
		case "id":
			id = value
		case "data":
			var found lookup
			if err := json.Unmarshal([]byte(value), &found); err != nil {
				return last, err
			}
			nsqds := []string{}
			for _, producer := range found.Producers {
				nsqds = append(nsqds, fmt.Sprintf("%s:%d", producer.BroadcastAddress, producer.TCPPort))
			}
			sort.Strings(nsqds)
			fmt.Println(strings.Join(nsqds, " "))
			last = id // Save the id only after its data, because the stream can break mid-event.
		}
	}
}

func main() {
	topic, members, last := os.Args[1], os.Args[2:], ""
	for next := 0; ; next = (next + 1) % len(members) {
		var err error
		last, err = follow(members[next], topic, last)
		fmt.Fprintf(os.Stderr, "%s: %v\n", members[next], err)
		time.Sleep(time.Second)
	}
}
