// The only program in the containers of a history. It talks to the player over a socket, in lines of JSON.
//
//	witness run POD CONTAINER PORT   reports what it sees and which signals it gets, and obeys the player
//	witness hook POD CONTAINER HOOK  reports a hook, and ends when and how the player says
//	witness get URL                  is the command of an exec probe
//	witness pause                    holds a sandbox
package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

type message map[string]any

type order struct {
	Do, Text string
	Number   int
}

// Each probe has a port of its own, in this order. The last port serves hooks and clients.
var ports = []string{"startup", "readiness", "liveness", "http"}

var (
	comparedMount = regexp.MustCompile(`^/($|v/|etc/|var/run/|dev/(shm|termination-log))`)
	comparedRight = regexp.MustCompile(`(?m)^(Umask|Uid|Gid|Groups|CapEff|CapBnd|NoNewPrivs|Seccomp):(.*)`)
	mayBeInMemory = regexp.MustCompile(`^/(dev/shm|var/run/|v/(emptyDir|secret|projected|downwardAPI))`)
	isHung        atomic.Bool
)

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	switch os.Args[1] {
	case "run":
		run(must(strconv.Atoi(os.Args[4])))
	case "hook":
		os.Exit(hook(os.Args[4]))
	case "get":
		if get(os.Args[2]) != nil {
			os.Exit(1)
		}
	case "pause":
		signal.Ignore(syscall.SIGCHLD)
		<-stopSignals()
	}
}

func stopSignals() chan os.Signal {
	signals := make(chan os.Signal, 8)
	signal.Notify(signals, syscall.SIGTERM, syscall.SIGQUIT, syscall.SIGINT, syscall.SIGHUP)
	return signals
}

func connect(hello message) net.Conn {
	player := must(net.Dial("unix", "/player/socket"))
	hello["pod"], hello["container"] = os.Args[2], os.Args[3]
	tell(player, hello)
	return player
}

func tell(player net.Conn, what message) {
	must(player.Write(append(must(json.Marshal(what)), '\n')))
}

func hook(name string) int {
	player := connect(message{"hook": name})
	defer player.Close()
	var answer order
	if json.NewDecoder(player).Decode(&answer) != nil {
		return 1
	}
	return answer.Number
}

func get(url string) error {
	client := http.Client{Timeout: 30 * time.Second, Transport: &http.Transport{DisableKeepAlives: true}}
	answer, err := client.Get(url)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusOK {
		return errors.New(answer.Status)
	}
	return nil
}

type server struct {
	port     int
	status   atomic.Int32
	listener net.Listener
}

// answer sets the status of later answers. 0 closes the port.
func (s *server) answer(status int) {
	s.status.Store(int32(status))
	if status == 0 && s.listener != nil {
		s.listener.Close()
		s.listener = nil
	} else if status != 0 && s.listener == nil && s.port != 0 {
		s.listener = must(net.Listen("tcp4", fmt.Sprint(":", s.port)))
		go http.Serve(s.listener, s)
	}
}

func (s *server) ServeHTTP(out http.ResponseWriter, request *http.Request) {
	if request.URL.Path == "/preStop" {
		out.WriteHeader(http.StatusOK + 300*hook("preStop"))
	} else if isHung.Load() {
		<-request.Context().Done()
	} else if status := s.status.Load(); status != 0 {
		out.WriteHeader(int(status))
	}
}

func run(firstPort int) {
	signals, servers := stopSignals(), map[string]*server{}
	for number, name := range ports {
		servers[name] = &server{}
		if firstPort != 0 {
			servers[name].port = firstPort + number
		}
	}
	servers["liveness"].answer(http.StatusOK)
	servers["http"].answer(http.StatusOK)
	fmt.Println("witness: log")
	player := connect(message{"sees": look(), "born": must(strconv.Atoi(strings.Fields(read("/proc/self/stat"))[21]))})
	go func() {
		for one := range signals {
			tell(player, message{"signal": one})
		}
	}()
	for orders := json.NewDecoder(player); ; {
		var next order
		if orders.Decode(&next) != nil {
			return
		}
		switch next.Do {
		case "look":
			tell(player, message{"sees": look()})
		case "answer":
			servers[next.Text].answer(next.Number)
		case "hang":
			isHung.Store(true)
		case "write": // A refusal shows in the files that the containers see.
			for _, volume := range must(filepath.Glob("/v/*")) {
				os.WriteFile(volume+"/written", []byte("BY='"+os.Args[3]+"'\n"), 0o666)
			}
		case "fill":
			os.WriteFile(next.Text, make([]byte, next.Number<<20), 0o666)
		case "allocate":
			bytes.Repeat([]byte{1}, next.Number<<20)
		case "get":
			go func() { tell(player, message{"got": fmt.Sprint(get(next.Text))}) }()
		case "exit":
			if next.Text != "" {
				os.WriteFile(next.Text, []byte("witness: last words"), 0o666)
			}
			os.Exit(next.Number)
		}
	}
}

// read returns the content of the first file that exists, or an error's text.
func read(paths ...string) string {
	content, err := os.ReadFile(paths[0])
	if errors.Is(err, os.ErrNotExist) && len(paths) > 1 {
		return read(paths[1:]...)
	} else if err != nil {
		return errors.Unwrap(err).Error()
	}
	return string(content)
}

// limit reads a limit of the control group, in either version.
func limit(first, second string) string {
	value := strings.Fields(read("/sys/fs/cgroup/"+first, "/sys/fs/cgroup/"+second))[0]
	if value == "-1" || len(value) > 15 {
		return "max"
	}
	return value
}

func look() map[string]string {
	facts := map[string]string{
		"Process args":     strings.Join(os.Args[5:], " "),
		"Process folder":   must(os.Getwd()),
		"Process hostname": must(os.Hostname()),
		"Process first":    fmt.Sprint(os.Getpid() == 1),
		"Process memory":   limit("memory/memory.limit_in_bytes", "memory.max"),
		"Process cpu":      limit("cpu/cpu.cfs_quota_us", "cpu.max"),
		"Process sysctl":   read("/proc/sys/net/ipv4/tcp_keepalive_time"),
	}
	for _, found := range comparedRight.FindAllStringSubmatch(read("/proc/self/status"), -1) {
		facts["Process "+found[1]] = strings.Join(slices.Compact(strings.Fields(found[2])), " ")
	}
	for _, variable := range os.Environ() {
		name, value, _ := strings.Cut(variable, "=")
		facts["Variable "+name] = value
	}
	for _, line := range strings.Split(strings.TrimSpace(read("/proc/self/mounts")), "\n") {
		if words := strings.Fields(line); comparedMount.MatchString(words[1]) {
			facts["Mount "+words[1]] = words[3][:2]
			if words[2] == "tmpfs" && mayBeInMemory.MatchString(words[1]) {
				facts["Mount "+words[1]] += " in memory"
			}
		}
	}
	for _, path := range []string{"/v", "/var/run/secrets", "/etc/hosts", "/etc/hostname", "/etc/resolv.conf"} {
		describe(path, facts)
	}
	return facts
}

func describe(path string, facts map[string]string) {
	var stat syscall.Stat_t
	if target, err := os.Readlink(path); err == nil {
		facts["Link "+path] = target
	}
	if syscall.Stat(path, &stat) != nil {
		return
	}
	facts["Mode "+path] = fmt.Sprintf("%o %d:%d", stat.Mode, stat.Uid, stat.Gid)
	if entries, err := os.ReadDir(path); err == nil {
		for _, entry := range entries {
			if !strings.HasPrefix(entry.Name(), "..") {
				describe(path+"/"+entry.Name(), facts)
			}
		}
	} else if stat.Size < 8192 {
		facts["File "+path] = read(path)
	}
}
