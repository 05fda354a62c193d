// A page for Go's net/http. tests/calibration/cases.py describes the variables.
package main

import (
	"log"
	"net/http"
	"os"
	"strconv"
	"sync/atomic"
	"time"
)

var disconnected atomic.Bool

func setting(name string) int {
	value, err := strconv.Atoi(os.Getenv(name))
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func backendAnswers() bool {
	client := http.Client{Timeout: time.Duration(setting("TIMEOUT_S")) * time.Second}
	for n := 0; !disconnected.Load() && n < setting("ATTEMPTS"); n++ {
		if answer, err := client.Get(os.Getenv("BACKEND")); err == nil {
			return answer.Body.Close() == nil
		}
	}
	disconnected.Store(setting("RECONNECTS") == 0)
	return false
}

func main() {
	log.Fatal(http.ListenAndServe(":8080", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/data" && !backendAnswers() {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})))
}
