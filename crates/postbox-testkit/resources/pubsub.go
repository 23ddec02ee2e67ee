// Serves Google's fake of Pub/Sub on loopback, and adds the limits of the real service that the fake does not check.
//
// Arguments: the plain port, the TLS port, the control port, a certificate and its key.
// A control connection sends one JSON request and gets one JSON reply.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net"
	"os"
	"strings"
	"sync"

	"cloud.google.com/go/pubsub/v2"
	pb "cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"cloud.google.com/go/pubsub/v2/pstest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

type request struct {
	Verb, Topic string
	// fail: calls whose name contains Method get Code. With Body, only those that publish it.
	Method string
	Code   codes.Code
	Body   []byte
	// publish: the attributes of each message.
	Messages []map[string]string
	// publish: the ordering key of messages without an aggregate id.
	Key string
}

type message struct {
	Data       []byte
	Attributes map[string]string
}

type server struct {
	fake   *pstest.Server
	client *pubsub.Client
	faults sync.Map // by topic
	tokens sync.Map // the last authorization, by topic
}

func check(publish *pb.PublishRequest) error {
	for _, m := range publish.Messages {
		valid := m.OrderingKey == publish.Messages[0].OrderingKey && len(m.OrderingKey) <= 1024 &&
			len(m.Attributes) <= 100 && len(m.Attributes)+len(m.Data) > 0 && len(publish.Messages) <= 1000
		for name, value := range m.Attributes {
			valid = valid && name != "" && len(name) <= 256 && len(value) <= 1024 && !strings.HasPrefix(name, "goog")
		}
		if !valid {
			return status.Error(codes.InvalidArgument, "the request exceeds a limit of Pub/Sub")
		}
	}
	return nil
}

func (s *server) intercept(ctx context.Context, call any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
	publish, _ := call.(*pb.PublishRequest)
	if named, ok := call.(interface{ GetTopic() string }); ok {
		s.tokens.Store(named.GetTopic(), metadata.ValueFromIncomingContext(ctx, "authorization"))
		if stored, ok := s.faults.Load(named.GetTopic()); ok {
			fault := stored.(request)
			applies := fault.Body == nil
			for _, m := range publish.GetMessages() {
				applies = applies || string(m.Data) == string(fault.Body)
			}
			if applies && fault.Code != codes.OK && strings.Contains(info.FullMethod[len("/google.pubsub.v1.Publisher"):], fault.Method) {
				return nil, status.Error(fault.Code, "injected")
			}
		}
	}
	if publish != nil {
		if err := check(publish); err != nil {
			return nil, err
		}
	}
	return handle(ctx, call)
}

func (s *server) serve(port string, options ...grpc.ServerOption) {
	listener := listen(port)
	front := grpc.NewServer(append(options, grpc.UnaryInterceptor(s.intercept), grpc.MaxRecvMsgSize(10_000_000))...)
	pb.RegisterPublisherServer(front, &s.fake.GServer)
	pb.RegisterSubscriberServer(front, &s.fake.GServer)
	go func() { log.Fatal(front.Serve(listener)) }()
}

func (s *server) control(r request) (any, error) {
	ctx := context.Background()
	switch r.Verb {
	case "topic":
		return s.fake.GServer.CreateTopic(ctx, &pb.Topic{Name: r.Topic})
	case "subscribe":
		name := strings.Replace(r.Topic, "/topics/", "/subscriptions/", 1)
		return s.fake.GServer.CreateSubscription(ctx, &pb.Subscription{Name: name, Topic: r.Topic, EnableMessageOrdering: true})
	case "fail":
		s.faults.Store(r.Topic, r)
		return nil, nil
	case "authorization":
		token, _ := s.tokens.Load(r.Topic)
		return token, nil
	case "messages":
		all := []message{}
		for _, m := range s.fake.Messages() {
			if m.Topic == r.Topic {
				all = append(all, message{m.Data, m.Attributes})
			}
		}
		return all, nil
	case "publish":
		return nil, s.publish(ctx, r)
	}
	return nil, fmt.Errorf("unknown verb %q", r.Verb)
}

// Publishes with Google's own client, as an application would.
func (s *server) publish(ctx context.Context, r request) error {
	publisher := s.client.Publisher(r.Topic)
	defer publisher.Stop()
	publisher.EnableMessageOrdering = true
	var results []*pubsub.PublishResult
	for _, attributes := range r.Messages {
		m := pubsub.Message{Data: r.Body, Attributes: attributes, OrderingKey: cmp.Or(attributes["aggregate_id"], r.Key)}
		results = append(results, publisher.Publish(ctx, &m))
	}
	for _, result := range results {
		if _, err := result.Get(ctx); err != nil {
			return err
		}
	}
	return nil
}

func listen(port string) net.Listener {
	return must(net.Listen("tcp", "127.0.0.1:"+port))
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	s := &server{fake: pstest.NewServerWithAddress("127.0.0.1:0")}
	s.serve(os.Args[1])
	s.serve(os.Args[2], grpc.Creds(must(credentials.NewServerTLSFromFile(os.Args[4], os.Args[5]))))
	// With this variable, the client looks up no credentials.
	must(0, os.Setenv("PUBSUB_EMULATOR_HOST", "127.0.0.1:"+os.Args[1]))
	s.client = must(pubsub.NewClient(context.Background(), "test"))
	for listener := listen(os.Args[3]); ; {
		go func(connection net.Conn) {
			defer connection.Close()
			var r request
			if json.NewDecoder(connection).Decode(&r) != nil {
				return
			}
			value, err := s.control(r)
			reply := map[string]any{"value": value}
			if err != nil {
				reply = map[string]any{"error": err.Error()}
			}
			if err := json.NewEncoder(connection).Encode(reply); err != nil {
				log.Print(err)
			}
		}(must(listener.Accept()))
	}
}
