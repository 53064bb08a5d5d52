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

// Something arrives every 30 seconds, so a longer silence means that the member is gone.
const silence = 45 * time.Second

type answer struct {
	Producers []struct {
		BroadcastAddress string `json:"broadcast_address"`
		TCPPort          int    `json:"tcp_port"`
	} `json:"producers"`
}

// follow prints changes until the stream ends, and returns the index of the last answer. It is the same at every member.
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
		return last, fmt.Errorf("%s", stream.Status) // 503: this member has no quorum.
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
			var found answer
			if err := json.Unmarshal([]byte(value), &found); err != nil {
				return last, err
			}
			nsqds := []string{}
			for _, one := range found.Producers {
				nsqds = append(nsqds, fmt.Sprintf("%s:%d", one.BroadcastAddress, one.TCPPort))
			}
			sort.Strings(nsqds)
			fmt.Println(strings.Join(nsqds, " "))
			last = id // Only now: the stream can break within an event.
		}
	}
}

func main() {
	topic, members, last := os.Args[1], os.Args[2:], ""
	for at := 0; ; at = (at + 1) % len(members) {
		var err error
		last, err = follow(members[at], topic, last)
		fmt.Fprintf(os.Stderr, "%s: %v\n", members[at], err)
		time.Sleep(time.Second)
	}
}
