// The workers of the subscriber matrix that are written in Go. matrix/worker.py describes their arguments, commands and output.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"
)

// A zero in settings means the library's default.
type settings struct {
	subscription string
	limit        int
	streams      int
	deadline     time.Duration
}

// A receiver runs jobs until its context ends, and then waits for those that it holds.
type receiver func(context.Context) error

var clients = map[string]func(settings) receiver{"go": version2, "go1": version1, "csharp": csharp, "ruby": ruby}

func main() {
	deadline := time.Duration(number(os.Args[5])) * time.Second
	receive := clients[os.Args[1]](settings{os.Args[2], number(os.Args[3]), number(os.Args[4]), deadline})

	fmt.Println("ready")
	var stop func()
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); {
		if commands.Text() == "start" {
			stop = start(receive)
		} else {
			stop()
		}
	}
}

// start returns a function that cancels the receiver and waits for it.
func start(receive receiver) func() {
	ctx, cancel := context.WithCancel(context.Background())
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		if err := receive(ctx); err != nil {
			log.Println(err)
		}
	}()

	return func() {
		cancel()
		<-stopped
	}
}

func runJob(attributes map[string]string, attempt int) {
	fmt.Println("run", attributes["job"], attempt)
	time.Sleep(time.Duration(number(attributes["seconds"])) * time.Second)
	fmt.Println("done", attributes["job"])
}

func number(text string) int {
	return must(strconv.Atoi(text))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
